//! [`Site`]: the machine on which etcd runs, and the server to which its only address leads.
//! `faults.rs` injects its faults.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use clusterkit::Options;
use clusterkit::etcd::Etcd;
use clusterkit_base::net::{Listener, Network};
use clusterkit_core::config::ClusterConfig;
use clusterkit_sim::internal::{ETCD_HOST, Machine};
use clusterkit_sim::{Fault, Rng};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use super::server::Server;
use super::store::Store;

pub(super) const PORT: u16 = 2_379;

/// How many transactions in a thousand time out while etcd is `late`.
const TIMEOUTS_PERMILLE: u32 = 300;

/// Sets the simulated etcd as the control plane in `options`. The node reaches it over `network`.
pub(super) fn configure(options: Options, network: Arc<dyn Network>) -> Options {
    let etcd = Etcd::new(format!("{ETCD_HOST}:{PORT}")).network(network);
    options
        .control_plane(etcd)
        .cluster_name(ClusterConfig::default().name)
}

/// The etcd of a run.
pub(in crate::full) struct Site {
    pub(super) machine: Machine,
    /// The network of the last process that was started on the machine.
    pub(super) network: Option<Arc<dyn Network>>,
    pub(super) routes: watch::Sender<Routes>,
    pub(super) backup: Option<Store>,
    /// The generation of the cluster when etcd was last restored or moved. It is cleared once a
    /// recovery has begun a new generation.
    pub(super) awaits_recovery: Option<u64>,
    pub(super) rng: Rng,
}

/// The servers behind the only address of etcd.
pub(super) struct Routes {
    pub(super) main: Server,
    /// A fork of etcd, and the machines that reach it instead of the main server.
    pub(super) fork: Option<(Server, BTreeSet<IpAddr>)>,
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").finish_non_exhaustive()
    }
}

impl Site {
    pub(in crate::full) fn new(rng: Rng) -> Self {
        let main = Server::new(Store::new(1), rng.split("server"));
        Self {
            machine: Machine::default(),
            routes: watch::Sender::new(Routes { main, fork: None }),
            network: None,
            backup: None,
            awaits_recovery: None,
            rng,
        }
    }

    pub(super) fn main(&self) -> Server {
        self.routes.borrow().main.clone()
    }

    pub(super) fn server(&mut self, store: Store) -> Server {
        Server::new(store, Rng::new(self.rng.u64()))
    }

    /// Begins or ends a lasting fault that changes no data.
    pub(super) fn set(&mut self, fault: &Fault, is_on: bool) {
        let main = self.main();
        match fault {
            Fault::Pause { .. } if is_on => self.machine.pause(),
            Fault::Pause { .. } => self.machine.resume(),
            Fault::FullDisk { .. } => main.change(|state| state.is_full = is_on),
            Fault::UnhealthyReport { .. } => main.change(|state| state.is_leaderless = is_on),
            _ => {
                main.change(|state| state.timeouts_permille = TIMEOUTS_PERMILLE * u32::from(is_on))
            }
        }
    }
}

impl Routes {
    fn of(&self, client: IpAddr) -> &Server {
        let fork = self
            .fork
            .as_ref()
            .filter(|(_, hosts)| hosts.contains(&client));
        fork.map_or(&self.main, |(server, _)| server)
    }
}

/// Serves each connection until the client's machine is routed to another server.
pub(super) async fn listen(listener: Box<dyn Listener>, routes: watch::Receiver<Routes>) {
    let mut connections = FuturesUnordered::new();
    loop {
        let arrival = tokio::select! {
            biased;
            Some(()) = connections.next() => continue,
            Ok(arrival) = listener.accept() => arrival,
        };
        let mut routes = routes.clone();
        let client = arrival.address.ip();
        connections.push(async move {
            let Ok((stream, _)) = arrival.handshake.await else {
                return;
            };
            let server = routes.borrow().of(client).clone();
            tokio::select! {
                biased;
                _ = routes.wait_for(|current| !current.of(client).is(&server)) => {}
                () = server.clone().serve(stream) => {}
            }
        });
    }
}
