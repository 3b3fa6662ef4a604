//! A backup of an `InMemory` store is restored into an `OnDisk` one.

use std::collections::BTreeMap;

use clusterkit_replica::testing::TestCluster;
use clusterkit_replica::{
    DiskState, Fresh, InMemory, OnDisk, Options, Replica, State, Store, StoreError, Transaction,
    Write,
};
use serde::{Deserialize, Serialize};

use crate::faulty::until;
use crate::tally::P;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Texts {
    by_key: BTreeMap<String, String>,
}

impl State for Texts {
    type Op = (String, String);
    type Answer = ();

    fn apply(&mut self, write: Write<(String, String)>) {
        self.by_key.insert(write.op.0, write.op.1);
    }
}

impl DiskState for Texts {
    type Op = (String, String);
    type Answer = ();

    fn apply(data: &mut Transaction<'_>, write: Write<(String, String)>) {
        data.put(write.op.0, write.op.1);
    }

    fn import(data: &mut Transaction<'_>, page: &[u8]) -> Result<(), StoreError> {
        for (key, text) in InMemory::<Self>::decode(page)?.by_key {
            data.put(key, text);
        }
        Ok(())
    }

    fn retain_keys(key: &[u8], _: &[u8], belongs: &dyn Fn(&[u8]) -> bool) -> Option<bool> {
        Some(belongs(key))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_moves_from_memory_to_disk_and_to_more_partitions() {
    // These records fill two pages.
    let records = ["a", "b", "c", "d", "e"].map(|key| (key.to_owned(), key.repeat(300_000)));
    let start =
        |_, options: Options| Replica::start(options.partitions(1), InMemory::<Texts>::default());
    let old = TestCluster::start_application(1, start).await.unwrap();
    for record in &records {
        until("it is written", async || {
            old.application(1).write(P, record.clone()).await.is_ok()
        })
        .await;
    }
    let backup = tempfile::tempdir().unwrap();
    old.node(1).admin().backups().backup(&backup).await.unwrap();
    old.shutdown().await;

    let start = async |_, options: Options| {
        let store = OnDisk::<Texts>::open(&options).await?;
        Replica::start(options.partitions(2), store).await
    };
    let mut new = TestCluster::start_application(3, start).await.unwrap();
    new.node(1)
        .admin()
        .backups()
        .restore(&backup)
        .await
        .unwrap();
    new.kill(1).await;
    for (key, text) in records {
        until("it is read", async || {
            let node = new.application(new.primary(key.as_bytes()).await);
            let found = node
                .read(node.partition(key.as_bytes()), Fresh::Latest, |data| {
                    data.get(&key).unwrap()
                })
                .await;
            found
                .map(|found| assert!(found.unwrap() == text.as_bytes()))
                .is_ok()
        })
        .await;
    }
    new.shutdown().await;
}

#[test]
fn a_state_that_would_drop_a_field_decodes_no_page() {
    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    struct Other {
        count: Option<u32>,
    }

    impl State for Other {
        type Op = ();
        type Answer = ();

        fn apply(&mut self, _: Write<()>) {}
    }

    let store = InMemory::<Texts>::default();
    store.apply(
        P,
        Write::new(
            Default::default(),
            Default::default(),
            ("a".into(), "b".into()),
        ),
    );
    let page = store.snapshot(P).next_page(1).unwrap().unwrap();
    assert!(
        InMemory::<Other>::decode(&page)
            .unwrap_err()
            .to_string()
            .contains("`by_key`")
    );
}
