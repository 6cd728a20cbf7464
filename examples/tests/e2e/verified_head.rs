//! Clients that detect a rewritten chain, and prove the content of a block.

use std::path::Path;

use serde_json::Value;

use crate::support::{Cluster, ProgramOutput, program, run_program};

fn client_with_head(cluster: &Cluster, head: &Path, words: &[&str]) -> ProgramOutput {
    let options = ["--timeout=20s", "--head", head.to_str().unwrap()];
    cluster.client(1, &[&options, words].concat())
}

fn stored_head(head: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(head).unwrap()).unwrap()
}

#[test]
fn a_client_verifies_the_chain_and_proves_which_block_wrote_a_key() {
    let cluster = Cluster::start(3);
    let head = cluster.dir.path().join("head.json");
    let put = client_with_head(&cluster, &head, &["put", "'a'", "[1]"]).ok();
    assert!(head.exists(), "the first head is stored when the client connects");
    let first = stored_head(&head);
    cluster.client(2, &["put", "'b'", "2"]).ok();
    let verified = client_with_head(&cluster, &head, &["verify"]).ok();
    assert_eq!((&verified["head"], &verified["height"]), (&stored_head(&head)["id"], &stored_head(&head)["height"]));
    assert_eq!(verified["since"]["head"], first["id"]);
    assert!(verified["height"].as_u64() > first["height"].as_u64(), "{verified} {first}");

    let proved = client_with_head(&cluster, &head, &["prove", "'a'"]).ok();
    assert_eq!((&proved["height"], &proved["proof"]["block"]["hash"]), (&put["height"], &put["hash"]));
    let mut command = cluster.client_command(3);
    let text = run_program(command.args(["-o", "repr", "--head"]).arg(&head).args(["prove", "'a'"]), "");
    assert!(text.status.success() && text.stderr.contains("does not prove"), "{}", text.stderr);
    let proof = cluster.dir.path().join("proof.json");
    std::fs::write(&proof, &text.stdout).unwrap();
    let check = |head: &str| run_program(program("chain").arg("check").arg(&proof).args(["--head", head]), "");
    for trusted in [head.to_str().unwrap(), stored_head(&head)["id"].as_str().unwrap()] {
        check(trusted).code(0).prints("put 'a' [1]");
    }
    assert_eq!(check(first["id"].as_str().unwrap()).status.code(), Some(1), "another head");

    assert!(client_with_head(&cluster, &head, &["prove", "'none'"]).code(1).error().contains("KEY_DOES_NOT_EXIST"));
    std::fs::write(&head, "{}").unwrap();
    client_with_head(&cluster, &head, &["verify"]).code(2).logs("--head");
}

#[test]
fn a_client_with_a_stored_head_detects_a_replaced_chain() {
    let mut cluster = Cluster::start(1);
    let head = cluster.dir.path().join("head.json");
    for value in ["1", "2", "3"] {
        client_with_head(&cluster, &head, &["put", "'account'", value]).ok();
    }
    client_with_head(&cluster, &head, &["verify"]).ok();
    let before = stored_head(&head);

    // Replace the chain by another valid one.
    cluster.kill(1);
    cluster.delete_files(1);
    cluster.start_all();
    cluster.client(2, &["put", "'account'", "1000000"]).ok();
    let arguments = ["--timeout=2s", "--head", head.to_str().unwrap(), "verify"];
    let error = cluster.client(1, &arguments).code(1).error();
    assert!(error.contains("block"), "the new chain is still shorter: {error}");
    for _ in 0..10 {
        cluster.client(2, &["put", "'account'", "1000000"]).ok();
    }
    let without_head = cluster.client(2, &["get", "'account'"]).ok();
    assert_eq!(without_head["result"], "1000000", "a client without a stored head cannot detect it");
    for words in [&["get", "'account'"][..], &["verify"], &["prove", "'account'"], &["put", "'account'", "4"]] {
        let error = client_with_head(&cluster, &head, words).code(1).error();
        assert!(error.contains("rewritten"), "{error}");
        assert!(error.contains(before["id"].as_str().unwrap()), "{error}");
    }
    assert_eq!(stored_head(&head), before, "the stored head is not replaced");
    // The new chain itself is valid.
    cluster.kill(1);
    run_program(program("chain").arg("verify").arg(cluster.server_dir(1)), "").code(0);
}
