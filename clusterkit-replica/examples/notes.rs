//! A replicated service that stores notes by name: the example of "Your own HTTP routes" in the
//! manual.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{self, Path};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(BTreeMap<String, String>); // the data of one partition

impl State for Notes {
    type Op = (String, String);
    type Answer = ();

    fn apply(&mut self, write: Write<Self::Op>) {
        let (name, text) = write.op;
        self.0.insert(name, text);
    }
}

async fn write(
    node: extract::State<Replica<InMemory<Notes>>>,
    key: OwnedKey,
    Path(name): Path<String>,
    text: String,
) -> Result<(), Error> {
    node.write(key.partition(), (name, text)).await?;
    Ok(())
}

async fn read(
    node: extract::State<Replica<InMemory<Notes>>>,
    key: OwnedKey,
    Path(name): Path<String>,
) -> Result<Result<String, StatusCode>, Error> {
    let find = |notes: &Notes| notes.0.get(&name).cloned();
    let found = node.read(key.partition(), Fresh::Latest, find).await?;
    Ok(found.ok_or(StatusCode::NOT_FOUND))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let node = Replica::start(Options::from_env()?, InMemory::<Notes>::default()).await?;
    let app = Router::new()
        .route("/notes/{name}", put(write).get(read))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone());
    node.cluster().serve(app);
    node.run_until_signal().await?;
    Ok(())
}
