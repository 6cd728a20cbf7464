//! A cluster of real server processes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

#[cfg(unix)]
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

mod directories;
mod proxy;
mod registers;
mod users;

pub use directories::{contents, copy_directory};
pub use proxy::Proxy;
pub use registers::{CheckingClients, KeyLoad};
pub use users::{PASSWORD, token};

/// Long enough for a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Servers 1 to N, running or not.
pub struct Cluster {
    running: BTreeMap<u16, Process>,
    count: u16,
    /// Servers with a higher id join later.
    initial_members: u16,
    pub base_port: u16,
    pub dir: tempfile::TempDir,
    pub redis: bool,
    /// Uses the certificates from [`create_certificates`](Self::create_certificates).
    pub tls: bool,
    pub options: Vec<&'static str>,
    /// Further options of single servers.
    pub own_options: BTreeMap<u16, Vec<String>>,
    /// Options with the addresses of the servers, if they are not on this machine.
    pub peers: Vec<String>,
    /// The words of a command that runs the server with this id, for example in a namespace.
    pub server_prefix: fn(u16) -> Vec<String>,
    /// The directory of `raftkv`.
    pub programs: PathBuf,
}

/// A program in the background, and its output so far. Dropping this kills it.
#[derive(Debug)]
pub struct Process {
    pub child: Child,
    stdout: Lines,
    stderr: Lines,
}

type Lines = Arc<Mutex<Vec<String>>>;

#[derive(Debug)]
pub struct ProgramOutput {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Cluster {
    /// Starts `count` servers and waits for a leader.
    pub fn start(count: u16) -> Self {
        Self::start_with(count, &[])
    }

    /// Starts `count` servers and stores one value.
    pub fn storing(count: u16, key: &str, value: &str) -> Self {
        let cluster = Self::start(count);
        cluster.client(1, &["put", key, value]).ok();
        cluster
    }

    pub fn start_with(count: u16, options: &[&'static str]) -> Self {
        let mut cluster = Self { options: options.into(), ..Self::new(count) };
        cluster.start_all();
        cluster
    }

    /// Starts server 1 as the only member of a cluster that can grow to `count` servers.
    pub fn start_growable(count: u16) -> Self {
        let mut cluster = Self::with_spare_ports(1, count);
        cluster.options = vec!["--join"];
        cluster.start_server(1);
        cluster.options.clear();
        cluster.client(1, &["init"]).ok();
        cluster
    }

    /// A cluster whose servers are not started yet.
    pub fn new(count: u16) -> Self {
        Self::with_spare_ports(count, count)
    }

    /// The other ports are for servers that join later.
    pub fn with_spare_ports(initial_members: u16, count: u16) -> Self {
        Self {
            running: BTreeMap::new(),
            count,
            initial_members,
            // One port per server for peers and clients, and one for Redis clients.
            base_port: free_ports(2 * count),
            dir: tempfile::tempdir().unwrap(),
            redis: false,
            tls: false,
            options: Vec::new(),
            own_options: BTreeMap::new(),
            peers: Vec::new(),
            server_prefix: |_| Vec::new(),
            programs: built_programs(),
        }
    }

    fn command(&self, prefix: Vec<String>, subcommand: &str, id: u16) -> Command {
        let mut words = prefix.into_iter().map(PathBuf::from).chain([self.programs.join("raftkv")]);
        let mut command = Command::new(words.next().unwrap());
        command.args(words).arg(subcommand);
        command.arg(id.to_string()).arg(format!("--servers={}", self.initial_members));
        command.arg(format!("--base-port={}", self.base_port)).args(&self.peers);
        command
    }

    pub fn server_command(&self, id: u16) -> Command {
        let mut command = self.command((self.server_prefix)(id), "server", id);
        command.arg("--data-dir").arg(self.data_dir()).args(&self.options);
        // The default depends on the machine.
        command.env("RAFT_CLIENT_THREADS", "4");
        command.args(self.own_options.get(&id).into_iter().flatten());
        if (self.initial_members + 1..=self.count).contains(&id) {
            command.arg("--join");
        }
        if self.redis {
            command.arg(format!("--resp-port={}", self.redis_port(id)));
        }
        if self.tls {
            command.arg(self.tls_option(&format!("server-{id}")));
        }
        command
    }

    pub fn demo_command(&self) -> Command {
        let mut command = program("demo");
        command.arg("--data-dir").arg(self.data_dir()).arg(format!("--base-port={}", self.base_port));
        command
    }

    pub fn create_certificates(&mut self, clients: u16) {
        let counts = [format!("--servers={}", self.initial_members), format!("--clients={clients}")];
        run_program(program("server").arg("certs").arg(self.certificates()).args(counts).args(&self.peers), "").code(0);
        self.tls = true;
    }

    pub fn certificates(&self) -> PathBuf {
        self.dir.path().join("certificates")
    }

    pub fn tls_option(&self, owner: &str) -> String {
        format!("--tls={}", self.certificates().join(format!("{owner}.pem")).display())
    }

    pub fn redis_port(&self, id: u16) -> u16 {
        self.base_port + self.count + id
    }

    /// Returns the option `--peers` with these servers, at their usual ports.
    pub fn peers_option(&self, ids: &[u16]) -> String {
        let entries: Vec<String> = ids.iter().map(|id| format!("{id}={}", self.address(*id))).collect();
        format!("--peers={}", entries.join(","))
    }

    pub fn address(&self, id: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + id)
    }

    /// All servers must be stopped.
    pub fn change_ports(&mut self) {
        self.base_port = free_ports(2 * self.count);
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn server_dir(&self, id: u16) -> PathBuf {
        self.data_dir().join(format!("server-{id}"))
    }

    pub fn delete_files(&self, id: u16) {
        std::fs::remove_dir_all(self.server_dir(id)).unwrap();
    }

    /// Starts the initial members, and returns their leader.
    pub fn start_all(&mut self) -> u16 {
        (1..=self.initial_members).for_each(|id| self.start_server(id));
        self.leader()
    }

    pub fn start_server(&mut self, id: u16) {
        self.start_damaged_server(id);
        let server = self.server_mut(id);
        wait_until(&format!("server {id} to listen"), || {
            assert_eq!(server.child.try_wait().unwrap(), None, "server {id} ended: {:?}", server.stderr);
            server.log_line_count("files in") > 0
        });
    }

    /// Does not wait until the server has repaired its files.
    pub fn start_damaged_server(&mut self, id: u16) {
        // A process that still runs must release its port first.
        self.running.remove(&id);
        self.running.insert(id, Process::start(&mut self.server_command(id)));
    }

    pub fn server(&self, id: u16) -> &Process {
        &self.running[&id]
    }

    pub fn server_mut(&mut self, id: u16) -> &mut Process {
        self.running.get_mut(&id).unwrap()
    }

    pub fn kill(&mut self, id: u16) {
        self.running.remove(&id).expect("the server runs");
    }

    pub fn kill_all(&mut self) {
        self.running.clear();
    }

    pub fn wait_for_exit(&mut self, id: u16) -> ExitStatus {
        self.running.remove(&id).unwrap().wait()
    }

    pub fn client_command(&self, id: u16) -> Command {
        let mut command = self.command(Vec::new(), "client", id);
        // The default timeout is too short for a busy machine. A command that must time out overrides this one.
        command.args(["-o", "json", "--timeout=30s"]);
        if self.tls {
            command.arg(self.tls_option("operator"));
        }
        command
    }

    pub fn client(&self, id: u16, words: &[&str]) -> ProgramOutput {
        run_program(self.client_command(id).args(words), "")
    }

    pub fn script(&self, id: u16, options: &[&str], script: &str) -> ProgramOutput {
        run_program(self.client_command(id).args(options), script)
    }

    /// Stores each number below `count` as a key and as its value.
    pub fn put_numbers(&self, count: u32, options: &[&str]) {
        self.script(1, options, &(0..count).map(|n| format!("put {n} {n}\n")).collect::<String>()).code(0);
    }

    /// Checks that these keys have these values.
    #[track_caller]
    pub fn assert_stored<T: std::fmt::Display>(&self, timeout: &str, pairs: impl Iterator<Item = (T, T)>) {
        let (gets, values): (String, Vec<_>) =
            pairs.map(|(key, value)| (format!("get {key}\n"), value.to_string())).unzip();
        let found = self.script(900, &[timeout], &gets).lines();
        assert_eq!(found.len(), values.len(), "{:?}", found.last());
        for ((line, value), get) in found.iter().zip(values).zip(gets.lines()) {
            assert_eq!(line["result"], value, "{get}");
        }
    }

    /// Prints the last lines that each running server has logged.
    pub fn print_logs(&self, lines: usize) {
        for server in self.running.values() {
            let log = server.stderr.lock().unwrap();
            println!("{}\n", log[log.len().saturating_sub(lines)..].join("\n"));
        }
    }

    pub fn statuses(&self) -> Vec<Value> {
        // A paused server delays the status for most of this time.
        let ran = self.client(998, &["--timeout=2s", "status"]);
        let line: Value = serde_json::from_str(ran.stdout.trim()).unwrap_or_default();
        let servers = line["result"].as_array().cloned().unwrap_or_default();
        servers.into_iter().filter(|server| server["role"].is_string()).collect()
    }

    /// Waits until one server leads and a majority follows it.
    pub fn leader(&self) -> u16 {
        wait_for("a leader", || {
            let statuses = self.statuses();
            let leader = statuses.iter().find(|status| status["role"] == "leader")?["server"].clone();
            let following = statuses.iter().filter(|status| status["leader"] == leader).count();
            (following * 2 > usize::from(self.initial_members)).then(|| leader.as_u64().unwrap() as u16)
        })
    }

    /// Waits until all running servers have applied the same last block, with equal hashes. Returns one of their
    /// statuses.
    pub fn converged(&self) -> Value {
        wait_for("equal chains", || {
            let statuses = self.statuses();
            let first = statuses.first()?;
            let equal = |status: &Value| {
                ["last", "commit", "applied", "head"].iter().all(|field| status[*field] == first[*field])
                    && status["last"] == status["applied"]
            };
            (statuses.len() == self.running.len() && statuses.iter().all(equal)).then(|| first.clone())
        })
    }
}

impl Process {
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Self { stdout: collect(child.stdout.take().unwrap()), stderr: collect(child.stderr.take().unwrap()), child }
    }

    #[cfg(unix)]
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap();
        // On a busy machine, the other threads keep running until the signalled one is scheduled.
        if signal == Signal::STOP {
            waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        }
    }

    pub fn wait(&mut self) -> ExitStatus {
        wait_for("a process to end", || self.child.try_wait().unwrap())
    }

    /// Writes a line to standard input.
    pub fn send(&self, line: impl AsRef<[u8]>) {
        self.child.stdin.as_ref().unwrap().write_all(&[line.as_ref(), b"\n"].concat()).unwrap();
    }

    /// Sends a line, and returns the output up to a line that `last` accepts.
    pub fn console(&self, command: impl AsRef<[u8]>, last: impl Fn(&str) -> bool) -> Vec<String> {
        let before = self.output().len();
        self.send(&command);
        wait_for(&format!("the answer to {}", command.as_ref().escape_ascii()), || {
            let lines = self.output()[before..].to_vec();
            lines.last().is_some_and(|line| last(line)).then_some(lines)
        })
    }

    /// The lines of `print blockchain` or its short form, up to the block with this hash. More blocks may follow it, because
    /// the digests of the state enter the log at any time.
    pub fn chain(&self, command: &str, hash: &Value) -> Vec<String> {
        // The depth marks the end of the output.
        let mut lines = self.console(format!("{command}\nprint depth"), |line| line.parse::<u64>().is_ok());
        let last = &hash.as_str().unwrap()[..8];
        let end = lines.iter().position(|line| line.split_whitespace().nth(3) == Some(last));
        lines.truncate(end.unwrap_or_else(|| panic!("no block has the hash {hash}: {lines:?}")) + 1);
        lines
    }

    pub fn output(&self) -> MutexGuard<'_, Vec<String>> {
        self.stdout.lock().unwrap()
    }

    /// Ends the input of a client, and returns all its answers.
    pub fn answers(mut self) -> Vec<Value> {
        self.child.wait().unwrap();
        wait_until("the thread that collects the output to end", || Arc::strong_count(&self.stdout) == 1);
        self.output().iter().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub fn wait_for_log(&self, text: &str) {
        self.wait_for_line(&[text]);
    }

    /// Waits until one line of the log contains all these parts.
    pub fn wait_for_line(&self, parts: &[&str]) {
        let matches = |line: &String| parts.iter().all(|part| line.contains(part));
        wait_until(&format!("a server to log {parts:?}"), || self.stderr.lock().unwrap().iter().any(matches));
    }

    pub fn log_line_count(&self, text: &str) -> usize {
        self.stderr.lock().unwrap().iter().filter(|line| line.contains(text)).count()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let (Ok(Some(status)), Ok(log)) = (self.child.try_wait(), self.stderr.lock())
        {
            eprintln!("a process has ended with {status}:\n{}", log[log.len().saturating_sub(60)..].join("\n"));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl ProgramOutput {
    /// Checks the exit code.
    #[track_caller]
    pub fn code(self, code: i32) -> Self {
        assert_eq!(self.status.code(), Some(code), "{self:?}");
        self
    }

    /// Checks that standard output contains the text.
    #[track_caller]
    pub fn prints(self, text: &str) -> Self {
        assert!(self.stdout.contains(text), "{text}: {self:?}");
        self
    }

    /// Checks that standard error contains the text.
    #[track_caller]
    pub fn logs(self, text: &str) -> Self {
        assert!(self.stderr.contains(text), "{text}: {self:?}");
        self
    }

    /// The error in the first line of JSON.
    pub fn error(&self) -> String {
        self.lines()[0]["error"].as_str().unwrap().into()
    }

    pub fn lines(&self) -> Vec<Value> {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.stdout.lines().map(parse).collect()
    }

    /// The single line of standard output, which must report success.
    pub fn ok(&self) -> Value {
        let lines = self.lines();
        assert!(lines.len() == 1 && lines[0]["ok"] == true && self.status.success(), "{self:?}");
        lines[0].clone()
    }
}

/// The variable `PROGRAMS` names another folder, by its absolute path. A test can then use release programs without a build of its own.
pub fn built_programs() -> PathBuf {
    let own = || Path::new(env!("CARGO_BIN_EXE_raftkv")).parent().unwrap().into();
    std::env::var_os("PROGRAMS").map_or_else(own, PathBuf::from)
}

/// `raftkv` with a subcommand.
pub fn program(subcommand: &str) -> Command {
    let mut command = Command::new(built_programs().join("raftkv"));
    command.arg(subcommand);
    command
}

/// Runs a tool of the system, which must succeed. Spaces separate the arguments.
pub fn run(program: &str, arguments: &str) {
    let output = Command::new(program).args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

pub fn run_program(command: &mut Command, input: impl AsRef<[u8]>) -> ProgramOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.as_ref().to_vec();
    // The program may end before it has read everything, so errors are ignored.
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    ProgramOutput { status: output.status, stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Sends an HTTP request, for example `GET /`. The response can be read from the result.
pub fn http(port: u16, request: &str, origin: &str, body: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(http_request(port, request, origin, body).as_bytes())?;
    Ok(stream)
}

/// The text that [`http`] sends. With an `origin`, it's the request of a web page.
pub fn http_request(port: u16, request: &str, origin: &str, body: &str) -> String {
    let origin = if origin.is_empty() { String::new() } else { format!("Origin: {origin}\r\n") };
    let head = format!("{request} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{origin}Connection: close\r\n");
    format!("{head}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// The duration of a long test.
pub fn minutes_to_run(default: u64) -> u64 {
    std::env::var("MINUTES").map_or(default, |minutes| minutes.parse().unwrap())
}

pub fn random_below(end: u64) -> u64 {
    RandomState::new().hash_one(()) % end
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

pub fn wait_for<R>(what: &str, condition: impl FnMut() -> Option<R>) -> R {
    wait_within(DEADLINE, what, condition)
}

pub fn wait_within<R>(deadline: Duration, what: &str, mut condition: impl FnMut() -> Option<R>) -> R {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < deadline, "waited {deadline:?} for {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// Ports for one cluster. Each cluster has its own, because tests run at the same time. All are below the range from
/// which the system assigns ports.
pub fn free_ports(count: u16) -> u16 {
    const COUNT_MAX: u16 = 20;
    static USED: AtomicU16 = AtomicU16::new(0);
    assert!(count <= COUNT_MAX);
    let start = (std::process::id() % 1_000) as u16 * COUNT_MAX;
    let free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    (0..1_000)
        .map(|_| 10_000 + (start + USED.fetch_add(COUNT_MAX, Ordering::Relaxed)) % 20_000)
        .find(|base| reserve_ports(*base) && (1..=count).all(|id| free(base + id)))
        .expect("free ports")
}

/// Keeps other test processes away from the ports after `base`, which look free until their servers have started. The UDP
/// port `base` serves as a lock. Returns `false` if it is taken.
fn reserve_ports(base: u16) -> bool {
    // Each lock needs a file descriptor. The servers behind older locks have long been started.
    const LOCKS_MAX: usize = 64;
    static LOCKS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    let Ok(lock) = UdpSocket::bind(("127.0.0.1", base)) else { return false };
    let mut locks = LOCKS.lock().unwrap();
    locks.push_front(lock);
    locks.truncate(LOCKS_MAX);
    true
}

fn collect(stream: impl std::io::Read + Send + 'static) -> Lines {
    let lines = Lines::default();
    let collected = Arc::clone(&lines);
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            collected.lock().unwrap().push(line);
        }
    });
    lines
}
