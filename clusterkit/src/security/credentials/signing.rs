//! Issues member certificates, on a node that holds the CA key.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::id::LogIndex;
use clusterkit_core::security::Claim;
use clusterkit_core::time::UnixMillis;
use clusterkit_tls::{MemberCertificate, key_id};

use super::{Certified, Credentials, authorities};
use crate::config::address::HostPort;

/// Event timestamps that differ from the wall clock by this much or more are ignored, because some
/// clients reject certificates that are valid for years.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(365 * 86_400);

impl Credentials {
    /// Issues a certificate for the member that has this public key in the Raft state.
    pub(crate) fn certify(&self, public: &[u8]) -> Result<Certified, String> {
        let state = self.state();
        let (_, authority) = self
            .authority()
            .ok_or("this node does not hold the CA key")?;
        let cluster = state.cluster().ok_or("this node has no cluster yet")?;
        let key = key_id(public);
        let node = state
            .member_with(&key)
            .ok_or("no member known to this node has that key")?;
        let member = node.raft_id;
        let own = [&*node.address, node.peer_address()];
        let own = own.map(|address| HostPort::parse("address", address));
        let own = own.iter().flatten().map(|address| &*address.host);
        let hosts: BTreeSet<&str> = ["localhost", "127.0.0.1", "::1"]
            .into_iter()
            .chain(own)
            .collect_tree();
        let certificate = MemberCertificate {
            public,
            claim: Claim {
                cluster,
                member,
                since: LogIndex(member.0),
            },
            hosts: &hosts.into_iter().collect::<Vec<_>>(),
        };
        let at = self.clock.wall();
        // Clients check the validity period. The period also covers the timestamps in the Raft log,
        // so that a node with a wrong clock does not lock clients out.
        let skew = |time: UnixMillis| time.saturating_since(at).max(at.saturating_since(time));
        let times = || {
            let in_log = state.events().map(|event| event.at);
            in_log
                .filter(|time| skew(*time) < CLOCK_SKEW_MAX)
                .chain([at])
        };
        let earliest = times().min().unwrap_or(at);
        let latest = times().max().unwrap_or(at);
        let certificate = authority.issue_at(&certificate, earliest, latest);
        Ok(Certified {
            certificate: certificate.map_err(|error| error.to_string())?,
            at: latest,
            authorities: authorities(&self.known.load(), &state).to_vec(),
        })
    }
}
