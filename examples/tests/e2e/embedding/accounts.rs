//! Kills the servers of `accounts.rs` while their groups move. Its client checks the balance after each deposit.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::example;
use crate::support::{Process, free_ports, random_below, wait_until, wait_within};

#[test]
fn each_acknowledged_deposit_exists_once_after_kills_while_groups_move() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_ports(4);
    let start = |arguments: &str| Process::start(accounts(dir.path(), base_port).args(arguments.split(' ')));
    let mut servers = ["1 create", "2 create", "3 create", "4"].map(start);
    let mut client = start("client");
    // The first move shows that the groups run. Then the old member dies, the new one, and all servers.
    for (group, victims) in [(4, &[][..]), (8, &[3]), (12, &[4]), (16, &[1, 2, 3, 4])] {
        client.send(group.to_string());
        std::thread::park_timeout(Duration::from_millis(random_below(60)));
        for id in victims {
            let server: &mut Process = &mut servers[id - 1];
            assert_eq!(server.child.try_wait().unwrap(), None, "{server:?}");
            server.child.kill().unwrap();
        }
        for id in victims {
            servers[id - 1].wait();
            servers[id - 1] = start(&id.to_string());
        }
        wait_for_line(&client, &format!("group {group} has moved"));
    }
    drop(client.child.stdin.take());
    assert!(client.wait().success(), "{client:?}");
    wait_for_line(&client, "deposits was applied once");
}

#[test]
#[ignore = "waits for the preferred leaders, and until the removed replicas stop"]
fn one_command_balances_the_leaders_and_moves_groups() {
    let dir = tempfile::tempdir().unwrap();
    let mut program = Process::start(&mut accounts(dir.path(), free_ports(4)));
    let exit = wait_within(Duration::from_secs(120), "the example", || program.child.try_wait().unwrap());
    assert!(exit.success(), "{program:?}");
    wait_for_line(&program, "server 4 leads the groups [4, 8, 12, 16]");
}

fn accounts(dir: &Path, base_port: u16) -> Command {
    let mut command = Command::new(example("accounts"));
    command.current_dir(dir).env("BASE_PORT", base_port.to_string());
    command
}

fn wait_for_line(process: &Process, text: &str) {
    wait_until(text, || process.output().iter().any(|line| line.contains(text)));
}
