//! Passwords stay off command lines, and out of error messages.

use crate::command_line::shell;
use crate::prompt::{in_terminal, shell_words};
use crate::support::{Cluster, PASSWORD, wait_until};

#[test]
#[ignore = "needs script, from util-linux"]
fn the_client_asks_for_the_password_at_the_terminal_while_it_reads_a_script() {
    let cluster = Cluster::start(1);
    cluster.enable_users(&[]);
    let client = shell_words(cluster.client_command(1).args(["--user", "root", "-o", "repr"]));
    for (password, code, result) in [("wrong", 1, "password is wrong"), (PASSWORD, 0, "success")] {
        // The helper reports when the terminal has stopped showing what is typed.
        let helper = "(until stty -a < /dev/tty | grep -qw -- -echo; do sleep 0.05; done; echo hidden) &";
        let mut terminal = in_terminal(&format!("{helper} echo 'put 1 1' | {client}"));
        let has_shown = |text| terminal.output().iter().any(|line| line.contains(text));
        wait_until("the prompt", || has_shown("Password: hidden"));
        terminal.send(password);
        wait_until(result, || has_shown(result));
        assert!(!has_shown(PASSWORD), "{terminal:?}");
        assert_eq!(terminal.wait().code(), Some(code));
    }
}

#[test]
fn no_error_repeats_a_part_of_a_password() {
    let cluster = Cluster::start(1);
    let without_terminal =
        cfg!(target_os = "linux").then_some(("RAFT_USER=zqx setsid -w client scan", "set RAFT_USER"));
    let mistakes = [
        ("client --user root:two zqx scan", "unknown command"),
        ("client --user root:two zqx scan -o json", "unknown command"),
        ("client --user root:two 7zqx scan", "invalid client id"),
        ("client --user root:two --zqx scan", "unexpected argument"),
        ("client --usr=root:zqx scan", "--user"),
        ("client '--user root:zqx' scan", "did you mean --user?"),
        ("raftkv '--user root:zqx' client scan", "the command comes first"),
        ("raftkv 'client --user root:zqx scan'", "check the quotes"),
        ("client --password=zqx scan", "use --user NAME"),
        ("client scan --password=zqx", "--password is not possible here"),
        ("client 'put a 1 --user root:zqx'", "It arrived as: put a 1\n"),
        ("client --endpoints http://root:zqx@localhost:1 scan", "no user name or password"),
        ("RAFT_PEERS=1=root:zqx@localhost:1 server 1", "no user name or password"),
        ("client add 2 root:zqx@localhost:1", "usage: add"),
        ("server 1 --config <(echo; echo 'user = root:zqx')", "line 2"),
        ("client --config <(echo 'user = \"root:zqx\"') scan", "no option user"),
        ("client 'user add' ann:zqx", "a space before the password"),
        ("client user add ann --zqx", "no options"),
        ("client user add ann -ozqx", "expected one of"),
        ("client --raw 'auth login root zqx'", "unknown command"),
        ("client <<< \"auth login root 'two' zqx'words'\"", "usage: auth"),
        ("client <<< 'auth login root two --zqx'", "no options"),
        ("printf 'auth login root\\nzqx\\n' | client --keep-going -o json", "unknown command"),
    ];
    for (line, cause) in mistakes.into_iter().chain(without_terminal) {
        let output = shell(&cluster, &format!("{line} 2>&1")).code(2).prints(cause).stdout;
        assert!(!output.contains("zqx"), "{line}: {output}");
    }
}
