//! Tests of the options: limits, the environment, defaults.

use super::*;

fn check(options: &Options, expected: &str) {
    assert_eq!(options.validate().unwrap_err().to_string(), expected);
}

#[test]
fn bad_options_name_field_value_and_limit() {
    let good = || Options::new("node-1", "127.0.0.1:0");
    assert!(good().validate().is_ok());
    check(
        &Options::new("", "127.0.0.1:0"),
        "node_id is empty, must be 1 to 128 bytes",
    );
    check(
        &Options::new("n", "127.0.0.1"),
        "http_addr is `127.0.0.1`, must be host:port, or :port for every interface",
    );
    check(
        &good().join("nowhere"),
        "join_addr is `nowhere`, must be host:port, or :port for every interface",
    );
    check(
        &good().partitions(0),
        "partition_count is `0`, must be 1 to 65536",
    );
    check(
        &good().replication_factor(0),
        "replication_factor is `0`, must be 1 to 7",
    );
    check(
        &good().service("kv", ""),
        "services is `kv=`, must be a name and an address",
    );
    check(
        &good().stop_limit(Duration::ZERO),
        "stop_limit is `0ns`, must be 100ms to 600s",
    );
    check(
        &good().blocked_limit(Duration::from_millis(5)),
        "blocked_limit is `5ms`, must be 1s to 3600s",
    );
    check(
        &good().service("kv", ":0"),
        "services.kv is `:0`, must be host:port or :port, with a port above 0",
    );
}

#[test]
fn timing_is_checked_before_anything_is_opened() {
    for profile in [Profile::Lan, Profile::Fast, Profile::Wan] {
        let timing = profile.timing();
        assert_eq!(timing.validate(), Ok(()));
        // The leader waits for as long as the leases of the nodes last.
        assert_eq!(timing.detector.lease_timing().wait(), timing.leases.wait());
        assert!(timing.raft_heartbeat <= timing.leases.heartbeat);
        assert!(timing.leases.heartbeat < timing.detector.window);
    }
    let refused = |change: fn(&mut Timing)| {
        let mut timing = Profile::Lan.timing();
        change(&mut timing);
        timing.validate().unwrap_err().to_string()
    };
    assert_eq!(
        refused(|timing| timing.leases.heartbeat = Duration::from_millis(400)),
        "lease.heartbeat is `400ms`, must be 1ms to 333.333333ms"
    );
    assert_eq!(
        refused(|timing| timing.detector.drift_margin = Duration::ZERO),
        "detector.drift_margin is `0ns`, must be 2ms to 1s"
    );
    assert_eq!(
        refused(|timing| timing.detector.window = Duration::from_millis(100)),
        "detector.window is `100ms`, must be longer than lease.heartbeat, 100ms"
    );
    assert_eq!(
        refused(|timing| timing.detector.seen_by_others_limit = Duration::from_secs(2)),
        "detector.seen_by_others_limit is `2s`, must be 2.1s to 86400s"
    );
}

#[test]
fn names_follow_the_earlier_releases() {
    for (id, name) in [
        ("node-7", "Server-7"),
        ("server-2", "Server-2"),
        ("3", "Server-3"),
    ] {
        assert_eq!(default_name(id), name);
    }
    assert_eq!(default_name("node-a"), "node-a");
}

#[test]
fn the_environment_is_read_with_and_without_prefix() {
    let vars = |name: &str| {
        let value = match name {
            "NODE_ID" => "plain",
            "CLUSTERKIT_NODE_ID" => "prefixed",
            "HTTP_PORT" => "8080",
            "JOIN_ADDR" => "127.0.0.1:1, 127.0.0.1:2",
            _ => return None,
        };
        Some(value.to_owned())
    };
    let settings = Options::from_sources(|_| None, vars, &[])
        .unwrap()
        .validate()
        .unwrap();
    assert_eq!(settings.id, "prefixed");
    assert_eq!(settings.listen.to_string(), ":8080");
    assert_eq!(settings.seeds.len(), 2);
    let error = Options::from_sources(|_| None, |_| None, &[])
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "NODE_ID is empty, must be set as a variable or with the flag --node-id"
    );
    let vars = |name: &str| match name {
        "EXPECT" => Some("three".to_owned()),
        _ => vars(name),
    };
    let error = Options::from_sources(|_| None, vars, &[])
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "EXPECT is `three`, must be a whole number within the limits of its type"
    );
}

#[test]
fn the_place_of_a_variable_decides_before_its_name() {
    let read = |flags: &[(&str, &str)], variables: &[(&str, &str)]| {
        let of = |all: &[(&str, &str)], name: &str| {
            let found = all.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let options =
            Options::from_sources(|name| of(flags, name), |name| of(variables, name), &[]);
        options.unwrap().address
    };
    let address = ("HTTP_ADDR", "127.0.0.1:1");
    let id = ("NODE_ID", "a");
    // Kubernetes sets this one for a service with the name `http`.
    assert_eq!(
        read(&[], &[id, address, ("HTTP_PORT", "tcp://10.0.0.1:80")]),
        "127.0.0.1:1"
    );
    assert_eq!(read(&[("HTTP_PORT", "2")], &[id, address]), ":2");
    assert_eq!(
        read(&[], &[id, address, ("CLUSTERKIT_HTTP_PORT", "3")]),
        ":3"
    );
    // Other programs use such names, too.
    assert_eq!(
        read(&[], &[id, address, ("PROFILE", "dev"), ("HASH", "x")]),
        "127.0.0.1:1"
    );
}
