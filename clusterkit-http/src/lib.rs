//! The HTTP and JSON interfaces of a ClusterKit node.
//!
//! **This crate is internal, and any release may change it.** Its API is the items that
//! `clusterkit` and `clusterkit-client` re-export, such as [`client`] and `transport`.
//!
//! [`api`] has all JSON documents, [`client`] is a small keep-alive HTTP/1.1 client with
//! server-sent events. The default feature `server` adds `server` (the listener) and `transport`
//! (requests between nodes). Clients turn this feature off, because they need neither.
//!
//! ```
//! use std::sync::Arc;
//!
//! use clusterkit_http::client::{HttpClient, HttpRequest};
//! use clusterkit_http::server::{Handler, Request, Response, Server, ServerLimits};
//!
//! struct EchoPath;
//!
//! #[async_trait::async_trait]
//! impl Handler for EchoPath {
//!     async fn handle(&self, request: Request) -> Response {
//!         Response::text(200, request.path())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let server = Server::bind("127.0.0.1:0").await?;
//!     let running = server.serve(Arc::new(EchoPath), ServerLimits::default());
//!     let address = running.local_addr().to_string();
//!     let response = HttpClient::default().send(&address, HttpRequest::get("/hello")).await?;
//!     assert_eq!(response.into_body(), "/hello");
//!     Ok(())
//! }
//! ```
//!
//! The endpoints of a node are in the crate `clusterkit`, with the node. The rules of the
//! cluster are in `clusterkit-core`. Public signatures contain no hyper types, except in the
//! modules `tower` and `http2`.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Cargo features
//!
//! | feature | effect |
//! | --- | --- |
//! | `server` (default) | Adds the server and the transport between nodes |
//! | `tower` | Connects tower services with the server and the client. Enables `server` |
//! | `http2` | Adds an HTTP/2 client connection over a [`Network`](clusterkit_base::net::Network) |
//! | `grpc` | Adds the messages and the framing of gRPC, and gRPC between nodes. Enables `tower` and `http2` |
//! | `openapi` | Gives the documents a JSON schema, for the OpenAPI document |
//! | `opentelemetry` | Propagates the trace context in requests |
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod api;
pub mod calls;
pub mod client;
#[cfg(feature = "grpc")]
pub mod grpc;
pub mod headers;
#[cfg(feature = "http2")]
pub mod http2;
#[cfg(feature = "server")]
pub mod limit;
#[cfg(feature = "server")]
mod link;
mod method;
pub mod query;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod stream;
#[cfg(feature = "tower")]
pub mod tower;
mod trace;
#[cfg(feature = "server")]
pub mod transport;
#[cfg(feature = "server")]
mod wire;

pub use method::Method;
