//! Requests that `OwnerLayer` has forwarded to an owner that is then cut off.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use clusterkit::Options;
use clusterkit::options::Profile;
use clusterkit::routing::OwnerLayer;
use clusterkit::testing::{ReservedPort, TestCluster};
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::server::{Server, ServerLimits};
use clusterkit_http::tower::TowerHandler;
use tokio::sync::Semaphore;

/// Less than the 30 s after which a forwarding node checks that the owner is reachable.
const DEADLINE: Duration = Duration::from_secs(25);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failover_a_forwarded_request_gets_504_and_the_next_one_reaches_the_new_owner() {
    let ports = [(); 3].map(|()| ReservedPort::any());
    let addresses = ports.each_ref().map(ReservedPort::address);
    let services = addresses.clone();
    let options = move |number: usize, options: Options| {
        options
            .profile(Profile::Wan)
            .partitions(8)
            .service("app", &services[number % 3])
    };
    let cluster = TestCluster::start_with(3, options).await.unwrap();
    let numbers = [1, 2, 3];
    let owner = cluster.node(numbers[0]).locate(b"key").unwrap().primary;
    let is_owner = |number: &usize| *cluster.node(*number).node_id() == owner.id;
    let silent = numbers.into_iter().find(is_owner).unwrap();
    let forwarder = cluster.node(
        numbers
            .into_iter()
            .find(|number| !is_owner(number))
            .unwrap(),
    );

    // The service of the owner takes requests and never responds.
    let arrived = Arc::new(Semaphore::new(0));
    let mut servers = Vec::new();
    for number in numbers {
        let arrived = Arc::clone(&arrived);
        let handler = move || async move {
            if number == silent {
                arrived.add_permits(1);
                pending::<()>().await;
            }
        };
        let handler = TowerHandler::new(Router::new().route("/{key}", post(handler)), 1_024);
        let server = Server::bind(&addresses[number % 3]).await.unwrap();
        servers.push(server.serve(Arc::new(handler), ServerLimits::default()));
    }
    let layer = OwnerLayer::by_segment(forwarder, 0).service("app");
    forwarder.serve(
        Router::new()
            .route("/{key}", post(|| async {}))
            .layer(layer),
    );

    let response = |client: HttpClient| async move {
        let request = HttpRequest::post("/key").timeout(DEADLINE);
        client
            .send(forwarder.address(), request)
            .await
            .unwrap()
            .status()
    };
    let cut = async {
        arrived.acquire().await.unwrap().forget();
        cluster.partition_network(&[silent]);
    };
    let (status, ()) = tokio::join!(response(HttpClient::default()), cut);
    assert_eq!(status, 504);
    assert_eq!(response(HttpClient::default()).await, 200);
    cluster.shutdown().await;
}
