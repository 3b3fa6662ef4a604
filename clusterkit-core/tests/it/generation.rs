//! A cluster continues from the state of one survivor after it has permanently lost the quorum of
//! its voters.

use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::time::UnixMillis;

use crate::world::{World, ids, mark_up};

const AT: UnixMillis = UnixMillis(9);

#[test]
fn the_survivor_goes_on_alone_even_if_it_was_down_itself() {
    for survivor_is_down in [false, true] {
        let mut world = World::placed(3, 4, &[1, 2, 3]);
        if survivor_is_down {
            world.down(&[1]);
        }
        let before = world.state;
        let last = before.applied();
        let mut state = before.clone();
        let index = state.begin_generation(&ids(&[2, 3]), last, AT);

        state.check_invariants().unwrap();
        let nodes: Vec<RaftId> = state.nodes().map(|node| node.raft_id).collect();
        assert_eq!(nodes, ids(&[1]));
        assert_eq!(state.applied(), index);
        assert!(state.generation() > last.0 && index.0 > state.generation());
        assert!(state.epoch() > before.epoch());
        for partition in state.partitions() {
            assert_eq!(partition.members().collect::<Vec<_>>(), ids(&[1]));
            assert!(partition.epoch > before.epoch(), "an old lease ends");
        }
        let (events, has_missed) = state.events_after(before.last_event());
        assert!(
            has_missed,
            "a reader of old events learns that it has missed some"
        );
        assert!(!events.is_empty());

        if survivor_is_down {
            let next = LogIndex(index.0 + 1);
            state.apply(next, &mark_up(&[1])).unwrap();
            state.check_invariants().unwrap();
        }
        assert!(
            state
                .partitions()
                .iter()
                .all(|partition| partition.primary.is_some())
        );
    }
}
