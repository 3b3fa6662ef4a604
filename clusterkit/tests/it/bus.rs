//! [`Bus`]: a correct custom transport, for `transports.rs` and `transport_suite.rs`.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::transport::{CustomTransport, Inbox, PeerAddress, RpcKind, TransportError};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// A request on the [`Bus`], with the channel for its response.
type Message = (Bytes, oneshot::Sender<Bytes>);

/// A message bus with one subscriber per address, written with the public API alone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bus {
    topics: Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<Message>>>>,
    subscribers: Arc<Mutex<JoinSet<()>>>,
}

#[async_trait]
impl CustomTransport for Bus {
    async fn listen(&self, address: &str, inbox: Inbox) -> io::Result<()> {
        let (topic, mut messages) = mpsc::unbounded_channel::<Message>();
        self.topics.lock().unwrap().insert(address.into(), topic);
        self.subscribers.lock().unwrap().spawn(async move {
            let respond = async |(request, response): Message| {
                let _ = response.send(inbox.handle(request).await);
            };
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    () = inbox.closed() => return,
                    Some(message) = messages.recv() => running.push(respond(message)),
                    Some(()) = running.next() => {}
                }
            }
        });
        Ok(())
    }

    async fn send(
        &self,
        to: &PeerAddress,
        _: RpcKind,
        request: Bytes,
    ) -> Result<Bytes, TransportError> {
        let response = self.publish(to, request)?.await;
        response.map_err(|lost| TransportError::Interrupted {
            peer: to.clone(),
            source: lost.into(),
        })
    }
}

impl Bus {
    pub(crate) fn knows(&self, address: &str) -> bool {
        self.topics.lock().unwrap().contains_key(address)
    }

    pub(crate) fn publish(
        &self,
        to: &PeerAddress,
        request: Bytes,
    ) -> Result<oneshot::Receiver<Bytes>, TransportError> {
        let (response, responded) = oneshot::channel();
        let topic = self.topics.lock().unwrap().get(&to.address).cloned();
        if topic.is_some_and(|topic| topic.send((request, response)).is_ok()) {
            Ok(responded)
        } else {
            Err(TransportError::Unreachable {
                peer: to.clone(),
                source: "no subscriber".into(),
            })
        }
    }
}
