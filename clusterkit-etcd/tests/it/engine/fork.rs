//! A backup of etcd is restored beside the original, with another cluster id.

use clusterkit_etcd::Etcd;

use super::process::{PREFIX, Process, Setup, keys, start_etcd, until};
use super::proxy::Proxy;
use crate::etcd_server::EtcdServer;

const COPY: &str = "belongs to the etcd with id";

fn fork(original: &EtcdServer) -> (EtcdServer, Etcd) {
    let (mut server, etcd) = start_etcd();
    server.restore(&original.snapshot().unwrap()).unwrap();
    (server, etcd)
}

/// Forms a cluster, and waits until its log has recorded the id of `server`.
async fn found(server: &EtcdServer, etcd: &Etcd) -> Process {
    let founder = Setup::new(1).without_timer().open(etcd).await.form().await;
    until("the record", || !keys(server, "cluster-id").is_empty()).await;
    founder
}

/// Breaks the connections of `proxy`, and sends new ones to `server`.
async fn switch(proxy: &Proxy, server: &EtcdServer, process: &Process) {
    proxy.set_cut(true);
    process.reports_outage("is unreachable").await;
    proxy.redirect(server);
    proxy.set_cut(false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_writes_nothing_to_a_copy_and_returns_to_the_original() {
    let (original, etcd) = start_etcd();
    let proxy = Proxy::start(&original).await;
    let leader = Setup::new(1).open(&proxy.etcd).await.form().await;
    leader.leads().await;
    let (copy, _) = fork(&original);
    let entries = keys(&copy, "log/entry/");

    switch(&proxy, &copy, &leader).await;
    assert!(leader.try_write("forked").await.is_err());
    leader.reports_outage(COPY).await;
    assert_eq!(leader.log.confirmed(), None);
    assert_eq!(keys(&copy, "log/entry/"), entries);
    assert!(!Setup::new(2).open(&etcd).await.log.is_halted());

    // The connection to the copy still works.
    proxy.redirect(&original);
    until("the return", || leader.log.outage().is_none()).await;
    leader.write("original").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_of_a_copy_is_skipped() {
    let (original, etcd) = start_etcd();
    let founder = found(&original, &etcd).await;
    let (copy, _) = fork(&original);
    founder.log.shutdown().await;
    let both = Etcd::new(format!("{},{}", copy.endpoints(), original.endpoints()));
    let member = founder.next().open(&both).await.belong();
    member.write("original").await;
    assert!(keys(&copy, "log/entry/").len() < keys(&original, "log/entry/").len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_complete_copy_is_refused_until_a_recovery_that_keeps_all_its_entries() {
    let (original, etcd) = start_etcd();
    let founder = found(&original, &etcd).await;
    let absent = Setup::new(2).open(&etcd).await.join().await;
    absent.log.shutdown().await;
    founder.log.shutdown().await;
    Setup::new(3).open(&etcd).await.write("unseen").await;
    let (_copy, moved) = fork(&original);

    let new = Setup::new(4).open(&moved).await;
    new.reports_outage(COPY).await;
    let member = founder.next().open(&moved).await.belong();
    member.reports_outage(COPY).await;
    member.log.recover(&[]).await.unwrap();
    assert!(member.has("unseen"));
    new.reaches(&member).await;
    let returned = absent.next().open(&moved).await.belong();
    returned.write("moved").await;

    // The original etcd cluster now counts as the copy.
    returned.log.shutdown().await;
    assert!(returned.next().open(&etcd).await.log.is_halted());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_an_earlier_release_is_accepted_where_a_node_first_finds_it() {
    let (original, etcd) = start_etcd();
    let member = found(&original, &etcd).await;
    member.log.shutdown().await;
    let record = format!("{PREFIX}cluster-id");
    original.etcdctl(&["del", &record]).unwrap();
    let (copy, moved) = fork(&original);

    Setup::new(2).open(&moved).await.write("accepted").await;
    until("the record", || !keys(&copy, "cluster-id").is_empty()).await;
    // The data directory of this member has the id of the original etcd cluster.
    member.next().open(&moved).await.reports_outage(COPY).await;
}
