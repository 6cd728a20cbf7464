//! Servers in processes of their own. Server N of ours listens on the base port plus N.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use raft_net_tcp::{Client, ClientOptions};

/// Dropping this kills the servers.
#[derive(Debug)]
pub struct Processes(Vec<Child>);

impl Processes {
    /// Runs the commands, and waits until `probe` succeeds.
    pub async fn start(commands: Vec<Command>, probe: impl AsyncFn() -> Result<()>) -> Result<Self> {
        let mut processes = Self(Vec::new());
        for mut command in commands {
            // Our servers read commands from standard input.
            let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            let program = command.get_program().display();
            processes.0.push(child.with_context(|| format!("{program} cannot be started; build or install it"))?);
        }
        processes.wait_until(probe).await?;
        Ok(processes)
    }

    /// Repeats `probe` until it succeeds. Fails after a minute, or if a server ends.
    pub async fn wait_until(&mut self, probe: impl AsyncFn() -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = probe().await {
            if let Some(ended) = self.0.iter_mut().find_map(|process| process.try_wait().ok().flatten()) {
                bail!("a server ended: {ended}; are its ports free?");
            }
            if Instant::now() > deadline {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// The ids of the processes.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.0.iter().map(Child::id)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.0 {
            // Errors mean that the process has already ended.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

/// The commands that start a cluster of our servers.
pub fn commands(program: &Path, servers: u16, base_port: u16, dir: &Path) -> Vec<Command> {
    let command = |id: u16| {
        let mut command = Command::new(program);
        command.args([id.to_string(), format!("--servers={servers}"), format!("--base-port={base_port}")]);
        command.args(["--cluster", CLUSTER, "--data-dir"]).arg(dir);
        command
    };
    (1..=servers).map(command).collect()
}

/// A client of that cluster.
pub fn client(servers: u16, base_port: u16, options: ClientOptions) -> Client {
    let address = |id: u16| (u32::from(id), format!("127.0.0.1:{}", base_port + id));
    Client::new((1..=servers).map(address), ClientOptions { cluster: CLUSTER.into(), ..options })
}

const CLUSTER: &str = "benchmark";
