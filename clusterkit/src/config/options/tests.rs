//! Tests of the options: limits, the environment, defaults.

use super::settings::default_name;
use super::*;
use crate::config::profile::Timing;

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

/// Reads `variables`, in addition to a fixed id and address.
fn from_variables(variables: &[(&str, &str)]) -> Result<Options, ConfigError> {
    let all = [("NODE_ID", "a"), ("HTTP_PORT", "8080")]
        .iter()
        .chain(variables);
    Options::from_sources(
        |_| None,
        all.map(|(name, value)| (name.into(), value.into())),
        &[],
    )
}

/// Describes everything that variables can set, or the error.
fn outcome(variables: &[(&str, &str)]) -> String {
    let validated = from_variables(variables).and_then(|mut options| {
        // These variables are valid only together.
        let etcd = std::mem::take(&mut options.etcd);
        let of_replica = (
            options.skipped_entries.clone(),
            options.removed_fields.clone(),
            options.checks_every_write,
        );
        Ok((options.validate()?, (etcd, of_replica)))
    });
    let (settings, etcd) = match validated {
        Ok(validated) => validated,
        Err(error) => return error.to_string(),
    };
    let addresses = (
        settings.listen,
        settings.advertise,
        settings.peer_address,
        settings.peer_transport,
        settings.seeds,
        settings.services,
    );
    let node = (
        settings.id,
        settings.name,
        settings.zone,
        settings.requested,
        settings.directory.path(),
        settings.feature_level,
    );
    let cluster = (
        settings.config,
        settings.bootstrap,
        settings.expect,
        settings.max_voters,
        settings.standbys,
        etcd,
        settings.timing,
    );
    let timeouts = (
        settings.join_timeout,
        settings.leave_timeout,
        settings.forget_delay,
        settings.stop_limit,
        settings.blocked_limit,
        settings.lock_grace,
        settings.scrub_interval,
    );
    let rest = (
        settings.hook_settings.at_once,
        settings.legacy_addresses,
        settings.protection,
        settings.reception,
        settings.load,
        settings.application,
        settings.is_on_kubernetes,
        settings.memory,
        settings.store_memory,
    );
    format!("{:?}", (addresses, node, cluster, timeouts, rest))
}

#[test]
fn every_variable_ignores_white_space_and_quotes_and_is_unset_when_blank() {
    let token = crate::admin::Token::generate(crate::admin::Grant::Join)
        .unwrap()
        .to_string();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    std::fs::write(&file, format!("\u{feff}{token}\r\n")).unwrap();
    let pair = format!("{0},{0}", file.display());
    let unset = outcome(&[]);
    for variable in variables::VARIABLES {
        let clean = match (variable.short(), variable.form) {
            ("STRICT_LEASE", _) => "false",
            ("STANDBYS" | "REPLICATION_FACTOR", _) => "1",
            ("FEATURE_LEVEL", _) => "12",
            (_, "NUMBER" | "PORT") => "3",
            (_, "MS" | "BYTES") => "7000",
            (_, "PARTITION:POSITION,..") => "3:12.7, 4:12.9",
            (_, "true|false") => "true",
            (_, "HOST:PORT" | "HOST:PORT,..") => "host:1",
            (_, "NAME=HOST:PORT,..") => "api=host:1",
            (_, "all|quorum") => "quorum",
            (_, "lan|fast|wan") => "wan",
            (_, "off|primaries|all") => "all",
            (_, "requests|units|time") => "units",
            (_, "URL,..") => "http://host:1",
            (_, "http|grpc") => "grpc",
            (_, "NAME") => "md5",
            (_, "TOKEN") => &token,
            (_, "FILE") => file.to_str().unwrap(),
            ("ETCD_CERTIFICATE", _) => &pair,
            (_, "FILE,FILE") => "tls.crt,tls.key",
            _ => "text",
        };
        let name = format!("CLUSTERKIT_{}", variable.short());
        let expected = outcome(&[(&name, clean)]);
        assert!(
            expected.starts_with('(') && expected != unset,
            "{name}: {expected}"
        );
        for form in [
            " _ ",
            "_\r",
            "_\r\n",
            "\t_\u{a0}",
            "\u{feff}_",
            "\"_\"",
            "'_'\r",
        ] {
            let typed = form.replace('_', clean);
            assert_eq!(outcome(&[(&name, &typed)]), expected, "{name}={typed:?}");
            let blank = form.replace('_', "");
            assert_eq!(outcome(&[(&name, &blank)]), unset, "{name}={blank:?}");
        }
    }
}

#[test]
fn an_ordinary_form_means_the_same_as_the_clean_one() {
    let home = std::env::home_dir().unwrap().join("x");
    for (name, typed, clean) in [
        ("CLUSTERKIT_HASH", "MD5", "md5"),
        ("CLUSTERKIT_HASH", "SHA-256", "sha256"),
        ("CLUSTERKIT_PROFILE", "Fast", "fast"),
        ("CLUSTERKIT_PEER_TRANSPORT", "gRPC", "grpc"),
        ("SECURE", "On", "true"),
        ("HTTP_ADDR", "LOCALHOST:8080", "localhost:8080"),
        ("HTTP_PORT", ":81", "81"),
        ("CLUSTERKIT_HTTP_PORT", "tcp://10.0.0.1:80", ""),
        ("ADVERTISE_ADDR", "HTTPS://a:1/", "a:1"),
        ("JOIN_ADDR", "http://a:1/, http://b:2/,", "a:1,b:2"),
        ("JOIN_ADDR", "a:1 b:2;c:3\r\nd:4", "a:1,b:2,c:3,d:4"),
        ("JOIN_ADDR", "\"a:1\", \"b:2\"", "a:1,b:2"),
        (
            "CLUSTERKIT_SERVICES",
            "api = host:1, b=http://c:2,",
            "api=host:1,b=c:2",
        ),
        ("CLUSTERKIT_REPAIR_DELAY_MS", "5s", "5000"),
        ("DATA_DIR", "~/x", home.to_str().unwrap()),
        ("DATA_DIR", "$HOME/x", home.to_str().unwrap()),
    ] {
        let expected = outcome(&[(name, clean)]);
        assert!(expected.starts_with('('), "{expected}");
        assert_eq!(outcome(&[(name, typed)]), expected, "{name}={typed:?}");
    }
}

#[test]
fn an_unusable_value_is_refused_with_its_cause() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    for (name, typed, cause) in [
        (
            "EXPECT",
            "3\r4",
            r"EXPECT is `3\r4`, must be a whole number",
        ),
        (
            "CLUSTERKIT_REPAIR_DELAY_MS",
            "1.5",
            "milliseconds, or a duration with a unit",
        ),
        ("CLUSTERKIT_SERVICES", "a=h:1;b=h:2", "separated by commas"),
        (
            "EXPECT",
            "4097",
            "expect is `4097`, must be 1 to 4096 nodes",
        ),
        ("CLUSTERKIT_PEER_TRANSPORT", "quic", "must be http or grpc"),
        (
            "ZONE",
            "“east”",
            "ZONE is `“east”`, must be written without the curly quotes",
        ),
        (
            "TOKEN",
            "“secret”",
            "TOKEN is `ck1_...`, must be written without the curly",
        ),
        (
            "CLUSTERKIT_PRIMARY_ZONES",
            "“a”,“b”",
            "without the curly quotes",
        ),
        (
            "CLUSTERKIT_PRIMARY_ZONES",
            "[east west]",
            "without brackets",
        ),
        ("JOIN_ADDR", "[a:1, b:2]", "without brackets"),
        ("DATA_DIR", "~ada/x", "`~user` is not expanded"),
        (
            "TOKEN_FILE",
            empty.path().to_str().unwrap(),
            "a file with a token: the file is empty",
        ),
    ] {
        let refused = outcome(&[(name, typed)]);
        assert!(refused.contains(cause), "{refused}");
    }
}

#[cfg(unix)]
#[test]
fn a_value_that_is_not_utf8_is_refused() {
    use std::os::unix::ffi::OsStringExt as _;

    let latin1 = std::ffi::OsString::from_vec(b"d\xe4ta".to_vec());
    let refused = Options::from_sources(|_| None, [("DATA_DIR".into(), latin1)], &[]);
    assert_eq!(
        refused.unwrap_err().to_string(),
        "DATA_DIR is `d\u{fffd}ta`, must be valid UTF-8"
    );
}

#[test]
fn the_environment_is_read_with_and_without_prefix() {
    let variables = [
        ("CLUSTERKIT_NODE_ID", "prefixed"),
        ("JOIN_ADDR", "127.0.0.1:1, 127.0.0.1:2"),
    ];
    let settings = from_variables(&variables).unwrap().validate().unwrap();
    assert_eq!(settings.id, "prefixed");
    assert_eq!(settings.listen.to_string(), ":8080");
    assert_eq!(settings.seeds.len(), 2);
    let error = Options::from_sources(|_| None, [], &[])
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "NODE_ID is empty, must be set as a variable or with the flag --node-id"
    );
    let error = outcome(&[("EXPECT", "three")]);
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
        let options = Options::from_sources(
            |name| of(flags, name),
            variables
                .iter()
                .map(|(name, value)| (name.into(), value.into())),
            &[],
        );
        options.unwrap().address
    };
    let address = ("HTTP_ADDR", "127.0.0.1:1");
    let id = ("NODE_ID", "a");
    // Kubernetes sets this variable for a service with the name `http`.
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

#[test]
fn a_cluster_is_formed_with_the_trimmed_name_and_peers_get_it_as_given() {
    let options = Options::new("a\r", ":1")
        .cluster_name("prod\n")
        .zone("'east'");
    let settings = options.validate().unwrap();
    assert_eq!(
        (
            settings.id.as_str(),
            &*settings.config.name,
            &*settings.zone
        ),
        ("a", "prod", "east")
    );
    assert_eq!(settings.fixed.cluster_name.as_deref(), Some("prod\n"));
}

#[test]
fn incomplete_etcd_variables_never_select_raft() {
    let validate = |variables: &[(&str, &str)]| from_variables(variables).unwrap().validate();
    let etcd = ("CLUSTERKIT_ETCD", "http://host:2379");
    assert_eq!(validate(&[]).unwrap().control_plane_name(), "raft");
    assert_eq!(validate(&[etcd]).unwrap().control_plane_name(), "etcd");
    for (variables, field) in [
        (&[("CLUSTERKIT_ETCD_PREFIX", "/a/")][..], "CLUSTERKIT_ETCD"),
        (&[("CLUSTERKIT_ETCD", "ftp://host:2379")], "etcd"),
        (&[etcd, ("CLUSTERKIT_ETCD_USER", "nodes")], "etcd_password"),
    ] {
        assert_eq!(&*validate(variables).unwrap_err().field, field);
    }
}

#[test]
fn a_local_cluster_in_a_pod_is_not_on_kubernetes() {
    for (address, expected) in [(":7300", true), ("127.0.0.1:7300", false)] {
        let variables = [
            ("NODE_ID", "a"),
            ("HTTP_ADDR", address),
            ("KUBERNETES_SERVICE_HOST", "10.0.0.1"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let options = Options::from_sources(|_| None, variables, &[]).unwrap();
        assert_eq!(options.validate().unwrap().is_on_kubernetes, expected);
    }
}
