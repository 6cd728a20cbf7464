//! The linearizability checker with histories whose verdict is known.

mod by_hand;
mod histories;
mod large;
mod oracles;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_sim::Time;
use raft_kv_sim::internals::linearizability::{CheckError, NotLinearizable, check};
use raft_kv_sim::model::{KvInput, KvModel, KvOperation, KvOutput, check_keys};

/// Both times are inclusive.
fn did(client: u32, input: KvInput, from: u64, to: u64, output: KvOutput) -> KvOperation {
    KvOperation { client, input, invoked: Time(from), returned: Some((Time(to), output)) }
}

fn pending(client: u32, input: KvInput, from: u64) -> KvOperation {
    KvOperation { client, input, invoked: Time(from), returned: None }
}

fn bytes(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

/// The verdicts for a single object and for a key must be equal.
fn verdict(history: &[KvOperation]) -> Result<(), Box<NotLinearizable>> {
    let alone = check(&KvModel, history);
    let keyed = check_keys(&BTreeMap::from([("key", history.to_vec())])).map_err(|error| error.error);
    let of = |error| match error {
        CheckError::NotLinearizable(why) => why,
        undecided => panic!("{undecided}"),
    };
    assert_eq!(alone.is_ok(), keyed.is_ok(), "{alone:?} and {keyed:?}: {history:#?}");
    keyed.map_err(of)?;
    alone.map_err(of)
}

fn is_linearizable(history: &[KvOperation]) -> bool {
    verdict(history).is_ok()
}
