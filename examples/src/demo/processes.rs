//! The servers of the demo: child processes that can be killed, paused and cut off from each other.
//!
//! The servers read commands from standard input: after `failLink PORT`, a server neither sends to nor accepts anything
//! from the server with this port, until `fixLink PORT`. An empty line ends the output of each command.
//!
//! A server ends with its input, so it does not outlive a demo that is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use clap::Parser as _;
use raft_core::NodeId;
use raft_kv::internals::inspect::Inspection;
use raft_net_tcp::internals::port_of;

use crate::cli::origins::Origins;
use crate::common::options::SharedArgs;
use crate::common::system;
use crate::server::{self, ServerArgs};

/// All servers of the demo, running or not.
pub struct ServerProcesses {
    shared: SharedArgs,
    data_dir: PathBuf,
    /// Server N accepts Redis clients on this port + N.
    resp_base_port: Option<u16>,
    /// The port of server 1 for etcd clients. The others follow it.
    etcd_port: Option<u16>,
    /// The longest wait for a line from the console of a server.
    console_timeout: Duration,
    /// The artificial delay of each message.
    pub(crate) delay_ms: u16,
    /// By id. [`running`](Self::running) removes those that have ended.
    servers: BTreeMap<u16, ChildServer>,
    /// Each link has the lower id first.
    pub(crate) cut: BTreeSet<(u16, u16)>,
}

struct ChildServer {
    child: Child,
    is_paused: bool,
    /// The lines of its standard output.
    output: Receiver<String>,
    /// Commands whose output has not been read completely.
    unanswered: usize,
    console_timeout: Duration,
}

/// The [state](ServerProcesses::state) of a server whose process is suspended.
pub(crate) const PAUSED: &str = "paused";

/// The [state](ServerProcesses::state) of a server without a process.
pub(crate) const NOT_RUNNING: &str = "not running";

/// First argument with which the demo runs itself as a server.
pub const SERVE: &str = "--demo-server";

/// Runs this process as a server. `arguments` are those after [`SERVE`].
pub fn serve(arguments: impl Iterator<Item = String>) -> ExitCode {
    // A paused server would not notice the end of its input.
    system::resume_without_parent();
    let args = ServerArgs::parse_from(std::iter::once("server".into()).chain(arguments));
    server::main(&ServerArgs { is_in_demo: true, ..args }, &Origins::default())
}

/// The servers would keep the members in their files, and the demo would show others.
fn check_size(shared: &SharedArgs, data_dir: &Path) -> Result<(), String> {
    let first = Inspection::genesis_of(&data_dir.join("server-1"));
    match first.map_or(0, |genesis| genesis.configuration.members().len()) {
        count if count == 0 || count == usize::from(shared.servers) => Ok(()),
        count => Err(format!(
            "{} has the files of a cluster of {count}: use --servers {count}, or another --data-dir for an empty cluster",
            data_dir.display()
        )),
    }
}

impl ServerProcesses {
    /// Starts all servers.
    pub fn start(
        shared: &SharedArgs,
        data_dir: &Path,
        resp_base_port: Option<u16>,
        etcd_port: Option<u16>,
        console_timeout: Duration,
    ) -> Result<Self, String> {
        if resp_base_port.is_some_and(|base| base.checked_add(shared.servers).is_none()) {
            return Err("--resp-base-port is too high: a port would be above 65535".into());
        }
        if etcd_port.is_some_and(|first| first.checked_add(shared.servers - 1).is_none()) {
            return Err("--etcd-port is too high: a port would be above 65535".into());
        }
        check_size(shared, data_dir)?;
        // Without this check, the demo could find the leader of another cluster on these ports.
        for (_, address) in &shared.addresses()? {
            TcpListener::bind(address).map_err(|error| {
                format!(
                    "port {} cannot be used: {error}. If another cluster is running, stop it or choose other ports with \
                     --base-port",
                    port_of(address).unwrap_or_default()
                )
            })?;
        }
        let mut processes = Self {
            shared: shared.clone(),
            data_dir: data_dir.into(),
            resp_base_port,
            etcd_port,
            console_timeout,
            delay_ms: 0,
            servers: BTreeMap::new(),
            cut: BTreeSet::new(),
        };
        for id in 1..=shared.servers {
            processes.start_one(id)?;
        }
        Ok(processes)
    }

    /// Starts a server that is not running.
    pub fn start_one(&mut self, id: u16) -> Result<(), String> {
        if self.running(id).is_ok() {
            return Err(format!("server {id} is already running"));
        }
        let child = self.spawn(id).map_err(|error| format!("server {id} cannot be started: {error}"))?;
        self.servers.insert(id, ChildServer::new(child, self.console_timeout));
        // The new process does not know which links are cut.
        for (a, b) in self.cut.clone().into_iter().filter(|(a, b)| *a == id || *b == id) {
            self.send_link_command(id, "failLink", if a == id { b } else { a });
        }
        Ok(())
    }

    /// Kills a server.
    pub fn kill(&mut self, id: u16) -> Result<(), String> {
        let server = self.running(id)?;
        let ended = server.child.kill().and_then(|()| server.child.wait());
        ended.map_err(|error| format!("server {id} cannot be killed: {error}"))?;
        self.servers.remove(&id);
        Ok(())
    }

    /// Suspends or resumes the process of a running server.
    pub fn set_paused(&mut self, id: u16, is_paused: bool) -> Result<(), String> {
        system::check_signals()
            .map_err(|reason| format!("pause and resume are {reason}: use failProcess or failLink"))?;
        let server = self.running(id)?;
        if server.is_paused == is_paused {
            return Err(format!("server {id} is {} paused", if is_paused { "already" } else { "not" }));
        }
        server.is_paused = is_paused;
        system::set_suspended(&server.child, is_paused);
        Ok(())
    }

    /// Cuts the link between two servers in both directions.
    pub fn cut(&mut self, a: u16, b: u16) -> Result<(), String> {
        if a == b {
            return Err("name two different servers, for example: failLink 1 2".into());
        }
        if !self.cut.insert((a.min(b), a.max(b))) {
            return Err(format!("the link between servers {a} and {b} is already cut"));
        }
        self.send_link_command(a, "failLink", b);
        self.send_link_command(b, "failLink", a);
        Ok(())
    }

    /// Restores the link between two servers.
    pub fn restore(&mut self, a: u16, b: u16) -> Result<(), String> {
        if !self.cut.remove(&(a.min(b), a.max(b))) {
            return Err(format!("the link between servers {a} and {b} is not cut"));
        }
        self.send_link_command(a, "fixLink", b);
        self.send_link_command(b, "fixLink", a);
        Ok(())
    }

    /// Runs a command in the console of a server, and returns its output.
    pub fn console(&mut self, id: u16, command: &str) -> Result<String, String> {
        let server = self.running(id)?;
        if server.is_paused {
            return Err(format!("server {id} is paused; to resume it: resume {id}"));
        }
        server.send(command);
        server.last_output().ok_or_else(|| format!("server {id} does not respond"))
    }

    /// Restarts the running servers with another delay of each message.
    pub fn set_delay(&mut self, delay_ms: u16) -> Result<(), String> {
        self.delay_ms = delay_ms;
        let running: Vec<u16> = (1..=self.shared.servers).filter(|id| self.running(*id).is_ok()).collect();
        running.iter().try_for_each(|id| self.kill(*id))?;
        running.iter().try_for_each(|id| self.start_one(*id))
    }

    /// Why a server cannot respond; `None` if it can.
    pub fn state(&mut self, id: NodeId) -> Option<&'static str> {
        let id = u16::try_from(id.0).unwrap_or(u16::MAX);
        match self.running(id) {
            Ok(server) if server.is_paused => Some(PAUSED),
            Ok(_) => None,
            Err(_) => Some(NOT_RUNNING),
        }
    }

    /// Checks, soon after the start, that no server has exited. The error contains the last line of its log.
    pub fn check(&mut self) -> Result<(), String> {
        let Some(id) = (1..=self.shared.servers).find(|id| self.running(*id).is_err()) else { return Ok(()) };
        let log = std::fs::read_to_string(self.log(id)).unwrap_or_default();
        let last = log.lines().last().unwrap_or("its log is empty");
        let reason = last.split_once(&format!("server {id}: ")).map_or(last, |(_, reason)| reason);
        Err(format!("server {id} did not start: {reason}"))
    }

    /// Stops all servers in an orderly way.
    pub fn stop_all(&mut self) {
        const STOP_DEADLINE: Duration = Duration::from_secs(3);
        for server in self.servers.values_mut() {
            system::set_suspended(&server.child, false);
            server.send("exit");
        }
        let start = Instant::now();
        for mut server in std::mem::take(&mut self.servers).into_values() {
            while matches!(server.child.try_wait(), Ok(None)) && start.elapsed() < STOP_DEADLINE {
                std::thread::sleep(Duration::from_millis(5));
            }
            let _ = server.child.kill();
            let _ = server.child.wait();
        }
    }

    fn running(&mut self, id: u16) -> Result<&mut ChildServer, String> {
        self.servers.retain(|_, server| matches!(server.child.try_wait(), Ok(None)));
        self.servers.get_mut(&id).ok_or_else(|| format!("server {id} is not running; to start it: start {id}"))
    }

    fn send_link_command(&mut self, id: u16, command: &str, other: u16) {
        let port = self.shared.base_port.saturating_add(other);
        let Ok(server) = self.running(id) else { return };
        server.send(&format!("{command} {port}"));
        // Waits until the command has taken effect. A paused server executes it when it is resumed.
        if !server.is_paused {
            server.last_output();
        }
    }

    fn log(&self, id: u16) -> PathBuf {
        self.data_dir.join(format!("server-{id}.log"))
    }

    fn spawn(&self, id: u16) -> std::io::Result<Child> {
        system::private_dir().recursive(true).create(&self.data_dir)?;
        // A log names keys and users.
        let log = system::private_file().create(true).append(true).open(self.log(id))?;
        let mut command = system::this_program()?;
        command
            .args([SERVE, &id.to_string()])
            .args(["--servers", &self.shared.servers.to_string()])
            .args(["--base-port", &self.shared.base_port.to_string()])
            .args(["--cluster", &self.shared.cluster])
            .args(["--delay-ms", &self.delay_ms.to_string()])
            // All servers share the cores of this machine.
            .arg("--client-threads=1")
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(self.resp_base_port.map(|base| format!("--resp-port={}", base.saturating_add(id))))
            .args(self.etcd_port.map(|first| format!("--etcd-port={}", first.saturating_add(id - 1))))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        // Ctrl-C ends a command at the prompt, and must not stop the servers.
        system::spawn_group(&mut command)
    }
}

impl ChildServer {
    fn new(mut child: Child, console_timeout: Duration) -> Self {
        let (sender, output) = channel();
        if let Some(stdout) = child.stdout.take() {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        }
        Self { child, is_paused: false, output, unanswered: 0, console_timeout }
    }

    fn send(&mut self, command: &str) {
        if let Some(stdin) = &mut self.child.stdin {
            // Writing fails only if the process has just died. Its output then ends too.
            let _ = writeln!(stdin, "{command}");
            self.unanswered += 1;
        }
    }

    /// Waits for the output of the last command.
    fn last_output(&mut self) -> Option<String> {
        let mut lines = Vec::new();
        while self.unanswered > 0 {
            match self.output.recv_timeout(self.console_timeout).ok()? {
                line if line.is_empty() => self.unanswered -= 1,
                line if self.unanswered == 1 => lines.push(line),
                _ => {}
            }
        }
        Some(lines.join("\n"))
    }
}

/// Stops all servers, and kills those that do not stop in time.
impl Drop for ServerProcesses {
    fn drop(&mut self) {
        self.stop_all();
    }
}
