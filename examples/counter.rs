//! A replicated counter. Start it in three terminals, and type numbers to add:
//!
//! ```sh
//! cargo run --example counter 1     # 2 and 3 in the others
//! ```

use std::error::Error;

use raft_net_tcp::{Application, Options, Raft};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter {
    count: i64,
}

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        self.count = self.count.saturating_add(amount);
        self.count
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3")?.parse()?;
    let members = [(1, "127.0.0.1:7101"), (2, "127.0.0.1:7102"), (3, "127.0.0.1:7103")];
    let raft = raft_net_tcp::start(Options::new(id, members, format!("data/counter-{id}")), Counter::default()).await?;
    for line in std::io::stdin().lines() {
        match add(&raft, &line?).await {
            Ok(count) => println!("the counter is {count}"),
            Err(error) => println!("{error}"),
        }
    }
    Ok(raft.shutdown().await?)
}

async fn add(raft: &Raft<Counter>, amount: &str) -> Result<i64, Box<dyn Error>> {
    Ok(raft.write(amount.trim().parse()?).await?)
}
