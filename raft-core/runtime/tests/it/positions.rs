//! The position of a command in the log.

use raft_runtime::{Application, LogPosition, TestCluster};
use serde::{Deserialize, Serialize};

use crate::support::next;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Positions {
    current: LogPosition,
    applied: Vec<LogPosition>,
}

impl Application for Positions {
    type Command = ();
    type Reply = LogPosition;

    fn before_apply(&mut self, position: LogPosition) {
        self.current = position;
    }

    fn apply(&mut self, (): ()) -> LogPosition {
        self.applied.push(self.current);
        self.current
    }
}

#[tokio::test(start_paused = true)]
async fn the_caller_and_every_server_see_the_same_ascending_positions() {
    let mut cluster = TestCluster::start(3, Positions::default).await;
    let leader = cluster.leader().await;
    let follower = cluster.server(next(leader.id()));
    let (first, reply) = leader.leadership().await.unwrap().write_with_position(()).await.unwrap();
    assert_eq!(first, reply);

    let mut positions = vec![first];
    for write in [(); 3].map(|()| follower.write_with_position(())) {
        let (position, reply) = write.await.unwrap();
        assert_eq!(position, reply);
        positions.push(position);
    }
    let index = positions[1].index;
    assert!(first.index < index);
    assert_eq!(positions[1..], [0, 1, 2].map(|number| LogPosition { index, number }), "they share an entry");

    cluster.restart(follower.id()).await;
    for id in 1..=3 {
        assert_eq!(cluster.server(id).read(|state| state.applied.clone()).await.unwrap(), positions);
    }
}
