//! The threads that apply operations to a store that may block.

use std::sync::Arc;

use clusterkit_replica::PartitionId;
use futures_util::future::join_all;

use crate::faulty::{Machine, options, read, value};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_operations_delay_only_their_own_partitions() {
    let machine = Machine::large();
    let nodes = [Arc::clone(&machine).start(options(1, None)).await];
    let write = |key, length| nodes[0].write(PartitionId(key), (key, value(length)));
    for key in 0..8 {
        write(key, 1).await.unwrap();
    }
    machine.apply_in_two.set_closed(true);
    let mut long = Box::pin(join_all([write(0, 2), write(1, 2), write(0, 3)]));
    let others = async {
        for key in 2..8 {
            write(key, 4).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        early = &mut long => panic!("{early:?}"),
        () = others => machine.apply_in_two.set_closed(false),
    }
    assert!(long.await.iter().all(Result::is_ok));
    let lengths = join_all([0, 1, 7].map(|key| read(&nodes, key))).await;
    assert_eq!(lengths, [Some(3), Some(2), Some(4)]);
    nodes[0].shutdown().await;
}
