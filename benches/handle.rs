//! One server of `benches/compare handle`. Its arguments are its id, the base port, and a directory.

use anyhow::{Result, bail};
use raft_net_tcp::Options;

mod callers;

#[tokio::main]
async fn main() -> Result<()> {
    let [_, id, base_port, dir] = &std::env::args().collect::<Vec<_>>()[..] else { bail!("run benches/compare") };
    let id: u32 = id.parse()?;
    let base_port: u32 = base_port.parse()?;
    let members = (1..=3).map(|id| (id, format!("127.0.0.1:{}", base_port + id)));
    callers::serve(Options::new(id, members, dir)).await
}
