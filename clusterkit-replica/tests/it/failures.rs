//! A store that reports the error of its database through `Store::failure`, and returns made-up
//! values.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clusterkit::error::describe;
use clusterkit_replica::testing::TestCluster;
use clusterkit_replica::{
    Fresh, InMemory, Options, PartitionId, Position, Replica, Snapshot, Store, StoreError, Write,
};

use crate::tally::{Op, P, Tally};

#[derive(Default)]
struct Failing {
    data: InMemory<Tally>,
    /// The name of the method that fails.
    method: Arc<Mutex<&'static str>>,
    failure: Mutex<Option<String>>,
}

impl Failing {
    fn call(&self, method: &str) -> &InMemory<Tally> {
        if *self.method.lock().unwrap() == method {
            *self.failure.lock().unwrap() = Some(format!("{method} has failed"));
        }
        &self.data
    }
}

impl Store for Failing {
    type Op = Op;
    type Answer = u64;
    type View = Tally;

    fn apply(&self, partition: PartitionId, write: Write<Op>) -> u64 {
        self.call("apply").apply(partition, write)
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Tally) -> T) -> T {
        self.call("view").view(partition, read)
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.call("kept").kept(partition)
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        self.data.snapshot(partition)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        self.data.restore(partition, page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        assert_eq!(self.failure(), None, "data is deleted after a failure");
        self.data.clear(partition)
    }

    fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap().clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_result_of_a_failed_call_is_used() {
    let method = Arc::new(Mutex::new(""));
    let shared = Arc::clone(&method);
    let start = move |_, options: Options| {
        let store = Failing {
            method: Arc::clone(&shared),
            ..Failing::default()
        };
        Replica::start(options.partitions(1), store)
    };
    let mut cluster = TestCluster::start_application(1, start).await.unwrap();
    for failing in ["apply", "view"] {
        let node = cluster.application(1).clone();
        let request = async || {
            node.write(P, Op::Add(1)).await?;
            node.read(P, Fresh::Latest, |tally| tally.sum).await
        };
        crate::faulty::until("the node serves", async || request().await.is_ok()).await;
        *method.lock().unwrap() = failing;
        request().await.unwrap_err();
        let stopped = node.run_until_signal().await.unwrap_err();
        assert!(
            describe(&stopped).contains(&format!("{failing} has failed")),
            "{stopped}"
        );
        cluster.stop(1).await;

        *method.lock().unwrap() = "kept";
        assert!(describe(&cluster.restart(1).await.unwrap_err()).contains("kept has failed"));
        *method.lock().unwrap() = "";
        cluster.restart(1).await.unwrap();
    }
    cluster.shutdown().await;
}
