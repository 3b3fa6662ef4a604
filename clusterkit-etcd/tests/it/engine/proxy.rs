//! [`Proxy`]: a loopback proxy in front of etcd that loses and delays chosen HTTP/2 frames.

use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit_etcd::Etcd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::process::within;
use crate::etcd_server::EtcdServer;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const END_STREAM: u8 = 1;

pub(super) struct Proxy {
    /// The settings of a node behind this proxy.
    pub(super) etcd: Etcd,
    pub(super) address: String,
    rules: Arc<Rules>,
    _task: JoinSet<()>,
}

/// The marker of a request, its fault, and the sender that signals its arrival.
type RequestRule = (&'static [u8], Fault, oneshot::Sender<()>);

#[derive(Default)]
struct Rules {
    /// The port of etcd for new connections.
    port: AtomicU16,
    is_cut: watch::Sender<bool>,
    request: Mutex<Option<RequestRule>>,
    /// The marker of the responses to drop, and how many of them to drop.
    hidden: Mutex<(&'static [u8], usize)>,
}

/// What happens to a request.
pub(super) enum Fault {
    None,
    /// etcd receives the request, but its connection delivers nothing from then on.
    LoseResponse,
    /// Like `LoseResponse`, and no new connection is possible.
    LoseResponseAndCut,
    /// etcd receives neither the request nor anything else.
    Cut,
    /// etcd receives the request, and all later requests of its connection, after this delay.
    Slow(Duration),
    /// etcd receives the request when a sender arrives on this channel. That sender is signalled
    /// when etcd responds.
    Delay(oneshot::Receiver<oneshot::Sender<()>>),
}

impl Proxy {
    pub(super) async fn start(server: &EtcdServer) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let rules = Arc::<Rules>::default();
        rules.port.store(server.port(0), Ordering::Relaxed);
        let shared = Arc::clone(&rules);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                if !*shared.is_cut.borrow() {
                    connections.spawn(relay(client, Arc::clone(&shared)));
                }
            }
        });
        Self {
            etcd: Etcd::new(&address),
            address,
            rules,
            _task: task,
        }
    }

    /// Sends new connections to `server`.
    pub(super) fn redirect(&self, server: &EtcdServer) {
        self.rules.port.store(server.port(0), Ordering::Relaxed);
    }

    /// If `is_cut` is true, closes all connections and refuses new ones. Otherwise accepts
    /// connections again.
    pub(super) fn set_cut(&self, is_cut: bool) {
        self.rules.is_cut.send_replace(is_cut);
    }

    /// Applies `fault` to the next request that contains `marker`. The future waits for that
    /// request.
    pub(super) fn on_request(
        &self,
        marker: &'static [u8],
        fault: Fault,
    ) -> impl Future<Output = ()> + use<> {
        let (sender, receiver) = oneshot::channel();
        *self.rules.request.lock().unwrap() = Some((marker, fault, sender));
        async { within("a request", receiver).await.unwrap() }
    }

    /// Drops the next `count` responses that contain `marker`.
    pub(super) fn hide(&self, marker: &'static [u8], count: usize) {
        *self.rules.hidden.lock().unwrap() = (marker, count);
    }

    pub(super) fn left_to_hide(&self) -> usize {
        self.rules.hidden.lock().unwrap().1
    }
}

async fn relay(mut client: TcpStream, rules: Arc<Rules>) -> io::Result<()> {
    let port = rules.port.load(Ordering::Relaxed);
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let is_deaf = AtomicBool::new(false);
    // The stream of the last response.
    let responded = watch::Sender::new([0; 4]);
    let requests = async {
        let mut preface = [0; PREFACE_BYTES];
        from_client.read_exact(&mut preface).await?;
        to_server.write_all(&preface).await?;
        loop {
            let mut frame = read_frame(&mut from_client).await?;
            let rule = (rules.request.lock().unwrap()).take_if(|rule| has(&frame, rule.0));
            let Some((_, fault, has_come)) = rule else {
                to_server.write_all(&frame).await?;
                continue;
            };
            is_deaf.fetch_or(
                !matches!(fault, Fault::None | Fault::Slow(_)),
                Ordering::Relaxed,
            );
            if matches!(fault, Fault::Cut | Fault::LoseResponseAndCut) {
                rules.is_cut.send_replace(true);
            }
            let _ = has_come.send(());
            match fault {
                Fault::None => to_server.write_all(&frame).await?,
                Fault::Slow(time) => {
                    // This waits for a fixed time and not for a condition, because the latency is
                    // the fault itself.
                    let _ = tokio::time::timeout(time, std::future::pending::<()>()).await;
                    to_server.write_all(&frame).await?;
                }
                Fault::Cut => return io::Result::Ok(()),
                Fault::LoseResponse | Fault::LoseResponseAndCut | Fault::Delay(_) => {
                    let done = match fault {
                        Fault::Delay(released) => released.await.ok(),
                        _ => None,
                    };
                    frame[4] |= END_STREAM;
                    let mut streams = responded.subscribe();
                    to_server.write_all(&frame).await?;
                    let _ = streams.wait_for(|id| *id == frame[5..HEADER_BYTES]).await;
                    let _ = done.map(|done| done.send(()));
                    // The client must time out.
                    return std::future::pending().await;
                }
            }
        }
    };
    let responses = async {
        loop {
            let frame = read_frame(&mut from_server).await?;
            if is_deaf.load(Ordering::Relaxed) {
                if frame[3] == DATA {
                    responded.send_replace(frame[5..HEADER_BYTES].try_into().unwrap());
                    tokio::task::yield_now().await;
                }
                continue;
            }
            let is_hidden = {
                let (marker, count) = &mut *rules.hidden.lock().unwrap();
                let is_hidden = *count > 0 && has(&frame, marker);
                *count -= usize::from(is_hidden);
                is_hidden
            };
            if !is_hidden {
                to_client.write_all(&frame).await?;
            }
        }
    };
    let mut cut = rules.is_cut.subscribe();
    let cut = cut.wait_for(|is_cut| *is_cut && !is_deaf.load(Ordering::Relaxed));
    tokio::select! {
        biased;
        _ = cut => Ok(()),
        ended = requests => ended,
        ended = responses => ended,
    }
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    from.read_exact(&mut frame).await?;
    let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]);
    frame.resize(HEADER_BYTES + length as usize, 0);
    from.read_exact(&mut frame[HEADER_BYTES..]).await?;
    Ok(frame)
}

/// Returns whether `frame` is a part of a message that contains `marker` near its start.
fn has(frame: &[u8], marker: &[u8]) -> bool {
    let mut parts = frame.windows(marker.len()).take(2_048);
    frame[3] == DATA && parts.any(|part| part == marker)
}
