//! Tests the records that the credentials persist.

use std::fmt::Debug;
use std::path::Path;

use clusterkit_base::disk::OsDirectory;
use clusterkit_base::storage::MemoryStorage;
use clusterkit_base::testing::check_own_golden;
use clusterkit_core::id::{ClusterId, Epoch, Incarnation};
use clusterkit_core::lease::Farewell;
use serde::de::DeserializeOwned;

use super::*;

fn check<T: Serialize + DeserializeOwned + Debug>(name: &str, record: T) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    if let Err(violation) = check_own_golden(&directory, name, &[record]) {
        panic!("{name}: {violation}");
    }
}

#[test]
fn records_of_every_feature_level_can_be_read() {
    let at = UnixMillis(1_767_607_200_000);
    let cluster = ClusterId::from_bytes([5; 16]);
    let authorities = vec![Authority {
        key: KeyId::from_bytes([4; 32]),
        certificate: Arc::from([1, 2, 3]),
    }];
    let certified = Certified {
        certificate: vec![4, 5, 6],
        at,
        authorities: authorities.clone(),
    };
    check("certified", certified.clone());
    let kept = Kept {
        secret: vec![7, 8],
        certified: Some(certified),
        authorities,
        authority_secret: None,
        token: Some(String::from("ck1_join_token")),
        is_recorded: true,
    };
    check("keys", kept);
    check("member-keys", vec![(RaftId(7), KeyId::from_bytes([6; 32]))]);
    check("authority-keys", vec![vec![1_u8, 2], vec![3, 4]]);
    let farewell = Farewell {
        incarnation: Incarnation::first(8),
        fence: Epoch(9),
    };
    check("farewell", (cluster, farewell));
}

#[test]
fn a_new_ca_key_survives_the_concurrent_removal_of_a_retired_one() {
    let dir = tempfile::tempdir().unwrap();
    let directory: Arc<dyn Directory> = Arc::new(OsDirectory::new(dir.path()));
    let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
    let opened = Credentials::open(&storage, &directory, &Environment::default(), None, false);
    let credentials = opened.unwrap();
    let secret = NodeKey::generate().unwrap().private_key();
    let undecided = NodeKey::generate().unwrap().private_key();
    for _ in 0..300 {
        // A key that cannot be read is removed like a retired one.
        let before = vec![undecided.clone(), undecided.clone(), vec![0]];
        credentials.ca_secrets.store(Arc::new(before));
        let start = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                start.wait();
                credentials.remove_retired_ca_keys().unwrap();
            });
            start.wait();
            credentials.add_ca_secret(&secret).unwrap();
        });
        let bytes = storage.meta(AUTHORITY).unwrap().unwrap();
        let saved: Vec<Vec<u8>> = codec::decode(AUTHORITY, &bytes).unwrap();
        assert!(saved == [&undecided[..], &undecided, &secret]);
    }
}

/// Records below feature level 4 store the CA key next to the node's key.
#[test]
fn the_key_of_the_authority_moves_from_its_former_place() {
    let dir = tempfile::tempdir().unwrap();
    let directory: Arc<dyn Directory> = Arc::new(OsDirectory::new(dir.path()));
    let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
    let environment = Environment::default();
    let open = |is_member| {
        let opened = Credentials::open(&storage, &directory, &environment, None, is_member);
        drop(opened.unwrap());
        let bytes = storage.meta(KEYS).unwrap().unwrap();
        codec::decode::<Kept>(KEYS, &bytes).unwrap()
    };
    let mut kept = open(false);
    kept.authority_secret = Some(vec![7, 7]);
    save(&*storage, KEYS, &kept).unwrap();
    assert_eq!(open(true).authority_secret, None);
    let bytes = storage.meta(AUTHORITY).unwrap().unwrap();
    let moved: Vec<Vec<u8>> = codec::decode(AUTHORITY, &bytes).unwrap();
    assert_eq!(moved, [[7, 7]]);
}
