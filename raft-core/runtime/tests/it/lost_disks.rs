//! A lost disk neither founds a second cluster nor costs a voter its seat (faults M10, M12).

use std::time::Duration;

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_runtime::{Error, RaftOptions, Rejection, TestCluster};
use tokio::time::sleep;

use crate::network::{Network, lists_only_itself};
use crate::support::{Command, Journal, PATIENCE, journal, next, seed, status, wait_until};

#[tokio::test(start_paused = true)]
async fn m12_a_server_that_lists_only_itself_gives_out_no_second_vote_until_it_is_restarted() {
    let joins: fn(&mut RaftOptions) = |options| {
        lists_only_itself(options);
        options.join = true;
    };
    let lists_the_others = |_: &mut RaftOptions| ();
    for cure in [joins, lists_the_others] {
        let network = Network::default();
        let one = network.start(1, lists_only_itself).await;
        let two = network.start(2, joins).await;
        one.write(Command::Push(7)).await.unwrap();

        assert_founds_alone(one.add_member(2, "2").await);
        assert_founds_alone(one.set_members([(1, 1), (2, 2)], []).await);
        assert_eq!(status(&one).configuration.members(), [NodeId(1)]);
        // A learner has no vote.
        one.add_learner(2, "2").await.unwrap();
        assert_founds_alone(one.promote(2).await);
        assert_founds_alone(two.promote(2).await);

        one.shutdown().await.unwrap();
        let one = network.start(1, cure).await;
        one.promote(2).await.unwrap();
        assert_eq!(status(&one).configuration.voters(), [NodeId(1), NodeId(2)]);
        assert_eq!(journal(&two).await, [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn m12_a_test_cluster_grows_from_one_server_and_survives_its_wipe() {
    let mut cluster = TestCluster::start(1, Journal::default).await;
    cluster.server(1).write(Command::Push(7)).await.unwrap();
    cluster.add_server().await;
    cluster.add_server().await;
    assert_eq!(journal(&cluster.wipe(1).await).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn a_test_cluster_is_founded_at_its_start_so_any_server_can_stop_at_once() {
    for stopped in (1..=3).map(NodeId) {
        let mut cluster = TestCluster::start(3, Journal::default).await;
        cluster.stop(stopped).await;
        cluster.server(next(stopped)).with_timeout(PATIENCE).write(Command::Push(7)).await.unwrap();
        assert_eq!(journal(&cluster.restart(stopped).await).await, [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn m10_a_second_wipe_at_any_step_of_a_rejoin_leaves_a_voter() {
    // A rejoin takes about a second.
    for delay_ms in (0..1500).step_by(60 * raft_suite::internals::stride()) {
        let with_seed = |options: &mut RaftOptions| options.use_virtual_time(seed() + delay_ms);
        let mut cluster = TestCluster::start_with(3, |_| Journal::default(), with_seed).await;
        let leader = cluster.leader().await;
        leader.write(Command::Push(7)).await.unwrap();

        let lost = next(leader.id());
        cluster.wipe(lost).await;
        sleep(Duration::from_millis(delay_ms)).await;
        let wiped = cluster.wipe(lost).await;
        wait_until("the server is ready", async || status(&wiped).readiness == Readiness::Ready).await;
        assert_eq!(status(&wiped).configuration.voters().len(), 3, "second wipe after {delay_ms} ms");

        // Now the new disk is needed for a quorum.
        cluster.stop(leader.id()).await;
        assert_eq!(wiped.write(Command::Push(8)).await.unwrap(), 2, "second wipe after {delay_ms} ms");
    }
}

#[track_caller]
fn assert_founds_alone(result: Result<(), Error>) {
    let Err(Error::NotApplied(Rejection::Refused(refusal))) = result else { panic!("not refused: {result:?}") };
    assert_eq!(refusal, Refusal::FoundsAlone { id: NodeId(1) });
}
