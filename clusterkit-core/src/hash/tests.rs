//! Unit tests of the hash module: names, limits, descriptions. Golden vectors are checked in
//! `tests/it/hashing.rs`.

use core::sync::atomic::{AtomicU64, Ordering};

use super::*;

#[test]
fn algorithm_names_round_trip_and_unknown_names_are_refused() {
    for algorithm in HashAlgorithm::ALL {
        assert_eq!(algorithm.to_string().parse(), Ok(algorithm));
        let json = serde_json::to_string(&algorithm).unwrap();
        assert_eq!(json, format!("\"{algorithm}\""));
        assert_eq!(
            serde_json::from_str::<HashAlgorithm>(&json).unwrap(),
            algorithm
        );
    }
    assert_eq!(
        "murmur3".parse::<HashAlgorithm>().unwrap_err().to_string(),
        "hash.algorithm is `murmur3`, must be one of xxh3_64, md5, fnv1a_32, sha256"
    );
    assert_eq!(HashAlgorithm::default(), HashAlgorithm::Xxh3_64);
}

#[test]
fn partition_counts_out_of_range_are_refused() {
    for algorithm in HashAlgorithm::ALL {
        let config = HashConfig::new(algorithm);
        for bad in [0, PARTITIONS_MAX + 1, u32::MAX] {
            assert_eq!(
                config.validate(bad).unwrap_err().to_string(),
                format!("partition_count is `{bad}`, must be 1 to 65536")
            );
        }
        for good in [1, 2, 3, 256, PARTITIONS_MAX] {
            assert_eq!(config.validate(good), Ok(()));
        }
    }
}

#[test]
fn the_smallest_and_largest_hashes_give_partitions_below_the_count() {
    for reduction in [Reduction::Modulo, Reduction::MultiplyShift] {
        for count in [1, 2, 3, 1000, PARTITIONS_MAX, u32::MAX] {
            let nonzero = NonZeroU32::new(count).unwrap();
            for hash in [0, 1, u64::from(u32::MAX), u64::MAX / 2, u64::MAX] {
                assert!(reduction.apply(hash, nonzero).value() < count);
            }
        }
    }
}

#[test]
fn doubling_a_multiply_shift_count_splits_each_partition_in_two() {
    let few = Partitioner::new(HashConfig::default(), 128).unwrap();
    let many = Partitioner::new(HashConfig::default(), 256).unwrap();
    for i in 0..10_000_u32 {
        let key = i.to_le_bytes();
        assert_eq!(
            few.partition(&key).value(),
            many.partition(&key).value() / 2
        );
    }
}

#[test]
fn a_description_gives_the_same_partitioner_for_every_algorithm() {
    for algorithm in HashAlgorithm::ALL {
        let config = HashConfig::new(algorithm);
        for config in [config, config.with_key_groups()] {
            let partitioner = config.describe(77).partitioner().unwrap();
            assert_eq!(partitioner, Partitioner::new(config, 77).unwrap());
        }
    }
}

#[test]
fn an_unknown_hash_description_is_an_error() {
    let check = |change: fn(&mut HashDescription<'static>), expected: &str| {
        let mut description = HashConfig::default().describe(64);
        change(&mut description);
        assert_eq!(description.partitioner().unwrap_err().to_string(), expected);
    };
    check(
        |d| d.algorithm = "crc32",
        "hash.algorithm is `crc32`, must be one of xxh3_64, md5, fnv1a_32, sha256",
    );
    check(|d| d.seed = Some(7), "hash.seed is `7`, must be 0");
    check(
        |d| d.reduce = "modulo",
        "hash.reduce is `modulo`, must be multiply_shift",
    );
    check(
        |d| d.encoding = "little_endian_uint64",
        "hash.encoding is `little_endian_uint64`, must be uint64",
    );
    check(
        |d| d.modulo = 0,
        "partition_count is `0`, must be 1 to 65536",
    );
}

#[test]
fn keys_spread_over_all_partitions() {
    for algorithm in HashAlgorithm::ALL {
        let partitioner = Partitioner::new(HashConfig::new(algorithm), 64).unwrap();
        let mut hits = [0_u32; 64];
        for i in 0..64_000 {
            let partition = partitioner.partition(format!("user:{i}").as_bytes());
            hits[partition.index()] += 1;
        }
        let low = hits.iter().min().unwrap();
        let high = hits.iter().max().unwrap();
        assert!(
            *low > 800 && *high < 1_200,
            "{algorithm}: {low}..{high} of 1000"
        );
    }
}

/// A hasher made of functions.
#[derive(Clone, Copy, Debug)]
struct Made {
    name: &'static str,
    hash: fn(&[u8]) -> u64,
    reduction: Reduction,
    /// Replaces the reduction.
    partition: Option<fn(u32) -> u32>,
}

impl KeyHasher for Made {
    fn name(&self) -> &str {
        self.name
    }

    fn hash(&self, key: &[u8]) -> u64 {
        (self.hash)(key)
    }

    fn reduction(&self) -> Reduction {
        self.reduction
    }

    fn partition(&self, key: &[u8], count: NonZeroU32) -> PartitionId {
        match self.partition {
            Some(partition) => PartitionId(partition(count.get())),
            None => self.reduction.apply(self.hash(key), count),
        }
    }
}

const FNV: Made = Made {
    name: "own",
    hash: |key| fnv1a_32(key).into(),
    reduction: Reduction::Modulo,
    partition: None,
};

fn custom(hasher: &'static Made) -> HashConfig {
    HashConfig::new(HashAlgorithm::Custom(CustomHash::new(hasher).unwrap()))
}

#[test]
fn a_custom_hash_is_stored_under_a_name_that_no_built_in_algorithm_has() {
    let config = custom(&FNV).with_key_groups();
    let stored = serde_json::to_string(&config).unwrap();
    assert_eq!(
        stored,
        r#"{"algorithm":"custom:own:modulo:9dc2abf5+groups"}"#
    );
    assert_eq!(serde_json::from_str::<HashConfig>(&stored).unwrap(), config);
    // Earlier releases parse every name like this.
    let name = config.algorithm.to_string();
    assert!(name.parse::<HashAlgorithm>().is_err());
    for bad in [
        "custom",
        "custom:own",
        "custom:own:xor:1",
        "custom::modulo:1",
    ] {
        assert!(bad.parse::<HashConfig>().is_err(), "{bad}");
    }
}

#[test]
fn a_custom_hash_gets_the_key_group_and_may_replace_the_reduction() {
    let grouped = Partitioner::new(custom(&FNV).with_key_groups(), 64).unwrap();
    assert_eq!(grouped.partition(b"{user:123}:cart"), PartitionId(24));
    const LAST: Made = Made {
        partition: Some(|count| count - 1),
        ..FNV
    };
    let last = Partitioner::new(custom(&LAST), 64).unwrap();
    assert_eq!(last.partition(b"user:123"), PartitionId(63));
    assert_ne!(custom(&LAST), custom(&FNV));
}

#[test]
fn a_decoded_custom_hash_never_falls_back_to_another_function() {
    let decoded = custom(&FNV).to_string().parse().unwrap();
    let mut partitioner = Partitioner::new(decoded, 64).unwrap();
    const NAMESAKE: Made = Made {
        hash: xxh3_64,
        ..FNV
    };
    partitioner.supply(CustomHash::new(&NAMESAKE).unwrap());
    extern crate std;
    let mapped = std::panic::catch_unwind(|| partitioner.partition(b"user:123"));
    let text = *mapped.unwrap_err().downcast::<String>().unwrap();
    assert!(text.contains("without the key hasher `own`"), "{text}");
}

#[test]
fn the_conformance_suite_accepts_good_hashers_and_names_the_fault_of_bad_ones() {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let keys = |count| (0..count).map(|i| format!("user:{i}"));
    let check = |change: fn(&mut Made)| {
        let mut hasher = FNV;
        change(&mut hasher);
        check_hasher(&hasher, 64, keys(2_048)).map_err(|error| error.to_string())
    };
    assert_eq!(check(|_| {}), Ok(()));
    let wide =
        check(|hasher| (hasher.hash, hasher.reduction) = (xxh3_64, Reduction::MultiplyShift));
    assert_eq!(wide, Ok(()));

    let fails = |change, expected: &str| {
        let error = check(change).unwrap_err();
        assert!(error.contains(expected), "{error}");
    };
    fails(|hasher| hasher.name = "", "key_hasher.name is empty");
    fails(
        |hasher| hasher.name = "a:b",
        "must be 1 to 64 ASCII letters",
    );
    fails(
        |hasher| hasher.name = "x".repeat(65).leak(),
        "must be 1 to 64",
    );
    fails(|hasher| hasher.name = "md5", "the built-in algorithms");
    fails(
        |hasher| hasher.hash = |_| CALLS.fetch_add(1, Ordering::Relaxed),
        "as in an earlier call",
    );
    fails(
        |hasher| hasher.partition = Some(|count| count),
        "must be below 1",
    );
    // Multiply-shift uses the upper bits, and modulo the lower ones.
    fails(
        |hasher| hasher.reduction = Reduction::MultiplyShift,
        "partition 0 is `2048`, must be 1 to 96",
    );
    fails(
        |hasher| hasher.hash = |key| xxh3_64(key) << 1,
        "partition 1 is `0`",
    );
    let few = check_hasher(&FNV, 64, keys(100)).unwrap_err();
    assert_eq!(few.limit, "at least 2048 for 64 partitions");
}
