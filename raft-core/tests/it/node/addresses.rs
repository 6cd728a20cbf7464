//! The addresses of members, which are part of the configuration.

use raft_core::config::MembershipChange;
use raft_core::error::Refusal;
use raft_core::status::Notice;
use raft_core::{Action, Event, NodeId};

use crate::support::cluster::{Cluster, elected, elected_with_spares};

fn change_addresses(voters: &[u64], addresses: &[(u64, &str)]) -> Event {
    let voters = voters.iter().copied().map(NodeId).collect();
    let addresses = addresses.iter().map(|(id, address)| (NodeId(*id), (*address).into())).collect();
    Event::ChangeMembership(MembershipChange { voters, learners: Vec::new(), catch_up: true, addresses })
}

fn addresses(cluster: &Cluster, id: u64) -> Vec<(u64, String)> {
    let configuration = cluster.node(id).status().configuration;
    let known = |id: NodeId| configuration.address(id).map(|address| (id.0, address.to_owned()));
    configuration.members().into_iter().filter_map(known).collect()
}

#[test]
fn a_member_keeps_its_address_until_it_is_removed() {
    let mut cluster = elected_with_spares(3, 4);
    cluster.step(1, change_addresses(&[1, 2, 3, 4], &[(4, "d:1"), (1, "a:1"), (9, "nobody")]));
    assert_eq!(addresses(&cluster, 1), [(1, "a:1".into()), (4, "d:1".into())], "already while it is a learner");
    cluster.run(12);
    assert_eq!(cluster.node(4).status().configuration.to_string(), "1,2,3,4");
    assert_eq!(addresses(&cluster, 4), [(1, "a:1".into()), (4, "d:1".into())]);
    cluster.step(1, change_addresses(&[1, 2, 4], &[]));
    cluster.run(6);
    assert_eq!(addresses(&cluster, 2), [(1, "a:1".into()), (4, "d:1".into())], "the remaining members keep theirs");
    cluster.step(1, change_addresses(&[1, 2], &[]));
    assert_eq!(addresses(&cluster, 1).len(), 2, "server 4 is a member until the change is complete");
    cluster.run(6);
    assert_eq!(addresses(&cluster, 1), [(1, "a:1".into())]);
}

#[test]
fn changing_only_an_address_needs_one_entry() {
    let mut cluster = elected(3);
    cluster.step(1, change_addresses(&[1, 2, 3], &[(2, "b:1")]));
    cluster.run(6);
    assert_eq!((cluster.log(1).len(), addresses(&cluster, 3)), (2, vec![(2, "b:1".into())]));
    let unchanged = [Action::Notice(Notice::MembershipRefused(Refusal::Unchanged))];
    assert_eq!(cluster.step(1, change_addresses(&[1, 2, 3], &[])), unchanged);
    cluster.step(1, change_addresses(&[1, 2, 3], &[(2, "b:2")]));
    cluster.run(6);
    assert_eq!((cluster.log(1).len(), addresses(&cluster, 3)), (3, vec![(2, "b:2".into())]));
}

#[test]
fn an_address_of_more_than_512_bytes_is_refused() {
    let mut cluster = elected(1);
    let refused = [Action::Notice(Notice::MembershipRefused(Refusal::TooLarge { limit: 512 }))];
    assert_eq!(cluster.step(1, change_addresses(&[1], &[(1, &"x".repeat(513))])), refused);
    cluster.step(1, change_addresses(&[1], &[(1, &"x".repeat(512))]));
    assert_eq!(addresses(&cluster, 1), [(1, "x".repeat(512))]);
}
