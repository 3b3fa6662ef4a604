//! A request keeps its trace from the client to the node that receives it, and on to the owner of
//! its key.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit_client::Client;
use clusterkit_client::http::{HttpClient, HttpRequest};
use opentelemetry::trace::{SpanId, TracerProvider as _};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::support::steady_cluster;

/// Returns the span in `spans` with this id.
fn by_id(spans: &[SpanData], id: SpanId) -> Option<&SpanData> {
    spans.iter().find(|span| span.span_context.span_id() == id)
}

#[tokio::test]
async fn a_request_keeps_its_trace_to_the_owner_of_its_key() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _scope = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    let cluster = steady_cluster(2, |options| options).await;
    for node in cluster.running() {
        let handler = get(|_: axum::Extension<OwnedKey>| async {
            tracing::info_span!("handler").in_scope(|| "done")
        });
        let routes = Router::new().route("/carts/{id}", handler);
        node.serve(routes.layer(OwnerLayer::by_segment(node, 1)));
    }
    let asked = cluster.node(1);
    let is_elsewhere = |key: &String| {
        asked
            .primary(asked.partition(key.as_bytes()))
            .is_some_and(|owner| owner.id != *asked.node_id())
    };
    let mut keys = (0..1_000).map(|number| format!("cart-{number}"));
    let key = keys.find(is_elsewhere).unwrap();

    let client = Client::connect([asked.address()]).await.unwrap();
    let http = &HttpClient::default();
    let path = format!("/carts/{key}");
    let call = client
        .call(key.as_bytes())
        .deadline(Duration::from_secs(10));
    let answer = call.send(|_| http.send(asked.address(), HttpRequest::get(&path)));
    assert_eq!(answer.await.unwrap().body(), "done");

    let spans = exporter.get_finished_spans().unwrap();
    let handler = spans.iter().find(|span| span.name == "handler").unwrap();
    let mut line = vec![handler];
    while let Some(parent) = by_id(&spans, line[line.len() - 1].parent_span_id) {
        line.push(parent);
    }
    let names: Vec<&str> = line.iter().map(|span| &*span.name).collect();
    assert_eq!(names, ["handler", "request", "request", "call"]);
    cluster.shutdown().await;
}
