//! [`ServiceProxy`]: a TCP proxy in front of the key-value service of a node. To the other nodes,
//! stopping it looks like an application that stops its web server before its node.

use std::net::Ipv4Addr;

use anyhow::Context;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::Cluster;

/// Forwards connections. Dropping it refuses new connections and closes the open ones.
#[derive(Debug)]
pub(super) struct ServiceProxy {
    _serving: JoinSet<()>,
}

impl ServiceProxy {
    /// Forwards connections from the returned address to `port`.
    async fn open(port: u16) -> anyhow::Result<(Self, String)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.context("no free port")?;
        let address = listener.local_addr()?.to_string();
        let mut serving = JoinSet::new();
        serving.spawn(serve(listener, port));
        Ok((Self { _serving: serving }, address))
    }
}

async fn serve(listener: TcpListener, port: u16) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((mut outside, _)) = accepted else { return };
                connections.spawn(async move {
                    let Ok(mut inside) =
                        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else {
                        return;
                    };
                    // The client and the server handle errors of the connection themselves.
                    let _ = tokio::io::copy_bidirectional(&mut outside, &mut inside).await;
                });
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

impl Cluster {
    /// Makes the other nodes reach the service of `id` through a proxy, from its next start on.
    pub async fn start_service_proxy(&mut self, id: &str) -> anyhow::Result<()> {
        let (service_proxy, address) = ServiceProxy::open(self.member(id)?.kv_port).await?;
        self.set_option(id, "KV_ADVERTISE_ADDR", address)?;
        self.member_mut(id)?.service_proxy = Some(service_proxy);
        Ok(())
    }

    /// Closes every connection to the service of `id` and refuses new ones. Its process continues.
    pub fn stop_service_proxy(&mut self, id: &str) -> anyhow::Result<()> {
        self.member_mut(id)?.service_proxy = None;
        Ok(())
    }
}
