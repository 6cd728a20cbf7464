//! `COMMAND` and its subcommands, in both versions of the protocol.

use super::RespReply::{Bulk, List};
use super::*;

#[test]
#[ignore = "needs redis-server"]
fn our_commands_have_the_descriptions_of_redis() {
    let (_processes, ports) = start_both();
    for version in [2, 3] {
        let mut clients = ClientPair::new(ports);
        let mut ask = |command: &str| {
            clients.connections.each_mut().map(|connection| exchange(connection, &[command.into()]).remove(0))
        };
        ask(&format!("HELLO {version}"));

        let [List(_, names), _] = ask("COMMAND LIST") else { panic!("no list") };
        let names: Vec<_> = names.iter().map(text).filter(|name| !NOT_IN_REDIS.contains(name)).collect();
        assert!(names.len() > 70, "{names:?}");
        for name in &names {
            let [ours, theirs] = ask(&format!("COMMAND INFO {name}")).map(|reply| comparable(reply, &names));
            assert_eq!(ours, theirs, "{name} in version {version}");
        }
        for filter in
            ["", "FILTERBY PATTERN *ET*", "FILTERBY ACLCAT Keyspace", "FILTERBY ACLCAT slow", "FILTERBY MODULE x"]
        {
            let [ours, theirs] = ask(&format!("COMMAND LIST {filter}")).map(|reply| {
                let List(_, listed) = reply else { panic!("{reply:?}") };
                Vec::from_iter(names.iter().filter(|name| listed.iter().any(|it| text(it) == **name)))
            });
            assert_eq!(ours, theirs, "{filter}");
        }

        let calls = CALLS.split(", ").flat_map(|call| [format!("GETKEYS {call}"), format!("GETKEYSANDFLAGS {call}")]);
        for arguments in calls.chain(["INFO nope get", "DOCS nope", "COUNT x", "HELP x", "LIST x"].map(String::from)) {
            let [ours, theirs] = ask(&format!("COMMAND {arguments}"));
            assert_eq!(ours, theirs, "{arguments} in version {version}");
        }
    }
}

/// `CLIENT SETINFO` is from Redis 7.2.
const NOT_IN_REDIS: [&str; 2] = ["cas", "client|setinfo"];

const CALLS: &str = "get a, get, get a b, nope a, ping a, set a 1, set a get, set a 1 nx GET, mset a 1 b 2, mset a 1 b, \
    del a b c, rename a b, copy a b replace, lcs a b len, getex a persist, watch a b";

fn text(reply: &RespReply) -> &str {
    let Bulk(text) = reply else { panic!("{reply:?}") };
    text
}

/// Removes the notes on keys and the subcommands that only one server has, and sorts the subcommands and the tips,
/// which are sets.
fn comparable(reply: RespReply, names: &[&str]) -> RespReply {
    let List(line, mut items) = reply else { return reply };
    if items.first() == Some(&Bulk("notes".into())) {
        items.drain(..2);
    }
    if let [Bulk(_), _, _, _, _, _, _, List(_, tips), _, _] = &mut items[..] {
        tips.sort_by(|a, b| text(a).cmp(text(b)));
    }
    let subcommand = |item: &RespReply| match item {
        List(_, fields) if fields.len() == 10 && text(&fields[0]).contains('|') => Some(text(&fields[0]).to_owned()),
        _ => None,
    };
    items.retain(|item| subcommand(item).is_none_or(|name| names.contains(&&name[..])));
    items.sort_by_key(subcommand);
    List(line[..1].into(), items.into_iter().map(|item| comparable(item, names)).collect())
}
