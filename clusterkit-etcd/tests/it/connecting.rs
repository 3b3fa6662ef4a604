//! The settings of [`Etcd`], TLS and passwords, from the point of view of a client.

use std::time::UNIX_EPOCH;

use clusterkit_client::{Client, TopologySource};
use clusterkit_core::id::{ClusterId, LogIndex, RaftId};
use clusterkit_core::security::Claim;
use clusterkit_core::time::UnixMillis;
use clusterkit_etcd::{Etcd, EtcdSource};
use clusterkit_tls::{CaKey, MemberCertificate, NodeKey, pem};

use crate::etcd_server::EtcdServer;
use crate::published::{PREFIX, connect, publish, reaches, soon, topology};

/// Returns the error of a client that cannot connect.
async fn refusal(etcd: &Etcd, cluster: &str) -> String {
    let builder = EtcdSource::new(etcd, cluster).unwrap().into_builder();
    let connected: Result<Client, _> = soon(builder.connect()).await;
    connected.unwrap_err().to_string()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in: {text}");
}

/// Returns a new CA, and a certificate for 127.0.0.1 with its key, all in PEM.
fn certificates() -> [String; 3] {
    let now = UNIX_EPOCH.elapsed().unwrap().as_millis();
    let now = UnixMillis(now.try_into().unwrap());
    let cluster = ClusterId::from_bytes([1; 16]);
    let ca = CaKey::new(NodeKey::generate().unwrap(), cluster);
    let key = NodeKey::generate().unwrap();
    let subject = MemberCertificate {
        public: &key.public(),
        claim: Claim {
            cluster,
            member: RaftId(1),
            since: LogIndex(1),
        },
        hosts: &["127.0.0.1"],
    };
    [
        pem(&ca.certificate(now).unwrap()),
        pem(&ca.issue(&subject, now).unwrap()),
        pem(&key.private_key()).replace("CERTIFICATE", "PRIVATE KEY"),
    ]
}

#[test]
fn endpoints_are_read_as_people_type_them() {
    let etcd = Etcd::new("\u{feff} HTTP://Etcd-0:2379/ , etcd-1:2379,\n[::1]:2379//,");
    let source = format!("{:?}", EtcdSource::new(&etcd, "a/log").unwrap());
    let urls = r#"["http://etcd-0:2379", "http://etcd-1:2379", "http://[::1]:2379"]"#;
    assert_contains(&source, urls);
    assert_contains(&source, "\"/clusterkit/a%2Flog/public/topology\"");
    let source = EtcdSource::new(&etcd.prefix(" /apps/orders "), "a").unwrap();
    assert_contains(&format!("{source:?}"), "\"/apps/orders/public/topology\"");
}

#[test]
fn invalid_settings_are_named_and_secrets_are_not() {
    let [ca, certificate, key] = certificates();
    let plain = || Etcd::new("etcd:2379");
    for (etcd, expected) in [
        (Etcd::new(" "), "etcd is empty, must be 1 to 64 endpoints"),
        (
            Etcd::new("a:1,etcd"),
            "etcd is `etcd`, must be `http://host:port`",
        ),
        (Etcd::new("etcd:0"), "etcd is `etcd:0`"),
        (Etcd::new("::1:2379"), "etcd is `::1:2379`"),
        (Etcd::new("unix://etcd:1"), "etcd is `unix://etcd:1`"),
        (Etcd::new("http://etcd:1/v3"), "etcd is `http://etcd:1/v3`"),
        (
            Etcd::new("http://me:secret,secret@etcd:1"),
            "etcd is `...@etcd:1`",
        ),
        (Etcd::new("https://etcd:1"), "etcd_ca is empty"),
        (
            Etcd::new("http://etcd:1").ca(&ca),
            "must be an `https://` URL",
        ),
        (plain().ca(&key), "the file has no certificate"),
        (plain().client_certificate(&certificate, &key), "needs TLS"),
        (
            plain().ca(&ca).client_certificate(&ca, &key),
            "etcd_certificate is",
        ),
        (plain().prefix(""), "etcd_prefix is empty"),
        (plain().user(" ", "secret"), "etcd_user is empty"),
        (plain().user("me", ""), "etcd_password is empty"),
    ] {
        let error = etcd.validate().unwrap_err().to_string();
        assert_contains(&error, expected);
        let shown = format!("{error} {etcd:?}");
        assert!(
            !shown.contains("secret") && !shown.contains("-----"),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn tls_verifies_the_ca_and_the_host_name_and_presents_the_client_certificate() {
    let [ca, certificate, key] = certificates();
    let server = EtcdServer::start_tls(1, &[], [&ca, &certificate, &key]).unwrap();
    publish(&server, &topology(1, &[]));
    let both = format!("{key}{certificate}");
    let at = |host: &str| Etcd::new(format!("{host}:{}", server.port(0)));
    let with_certificate = |host| at(host).client_certificate(&both, &both);

    let client = connect(&with_certificate("127.0.0.1").ca(&ca)).await;
    publish(&server, &topology(2, &[]));
    reaches(&client, 2).await;

    let [other_ca, outdated, outdated_key] = certificates();
    let renewed = (certificate.into_bytes(), key.into_bytes());
    let outdated = at("127.0.0.1")
        .ca(&ca)
        .client_certificate(outdated, outdated_key);
    refusal(&outdated, "test").await;
    connect(&outdated.reload_client_certificate(move || Some(renewed.clone()))).await;
    let half_written = || Some((b"-----BEGIN".to_vec(), Vec::new()));
    connect(
        &with_certificate("127.0.0.1")
            .ca(&ca)
            .reload_client_certificate(half_written),
    )
    .await;

    for (etcd, expected) in [
        (
            with_certificate("127.0.0.1").ca(other_ca),
            "invalid peer certificate",
        ),
        (with_certificate("localhost").ca(&ca), "not valid for name"),
        (at("127.0.0.1").ca(&ca), "the client certificate"),
        (at("127.0.0.1"), "the scheme"),
    ] {
        assert_contains(&refusal(&etcd, "test").await, expected);
    }
}

#[tokio::test]
async fn a_user_that_may_read_only_the_public_keys_follows_the_topology() {
    let mut server = EtcdServer::start(1, &[]).unwrap();
    let public = format!("{PREFIX}public/");
    server
        .add_user("reader", "secret", "read", &public)
        .unwrap();
    publish(&server, &topology(1, &[]));
    let anonymous = Etcd::new(server.endpoints());
    let reader = anonymous.clone().user("reader", "secret");
    let error = refusal(&reader, "other").await;
    assert_contains(
        &error,
        "etcd has no key `/clusterkit/other/public/addresses`",
    );

    // The password is set before etcd requires it.
    let source = EtcdSource::new(&reader, "test").unwrap();
    let client = soon(source.clone().into_builder().connect()).await.unwrap();
    server.enable_auth().unwrap();
    publish(&server, &topology(2, &[]));
    reaches(&client, 2).await;
    let mut feed = soon(source.watch("", client.topology())).await.unwrap();
    assert_eq!(soon(feed.next()).await.unwrap().epoch().value(), 2);

    let wrong = anonymous.clone().user("reader", "wrong-secret");
    for (etcd, cluster, expected) in [
        (&anonymous, "test", "rejected the credentials"),
        (&wrong, "test", "rejected the credentials"),
        (&reader, "other", "denied access"),
    ] {
        let error = refusal(etcd, cluster).await;
        assert_contains(
            &error,
            &format!("etcd at {} {expected}", server.endpoint(0)),
        );
        assert!(!error.contains("secret"), "{error}");
    }
}
