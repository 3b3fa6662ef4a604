//! How a node that has the key of the authority signs certificates.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit_core::id::LogIndex;
use clusterkit_core::security::Claim;
use clusterkit_core::time::UnixMillis;
use clusterkit_tls::{MemberCertificate, key_id};

use super::{Certified, Credentials, authorities};
use crate::config::address::HostPort;

/// Times in the log that are further away do not count. Some clients refuse certificates that are valid for years.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(365 * 86_400);

impl Credentials {
    /// Signs a certificate for the member whose key stands in the log with this public half.
    pub(crate) fn certify(&self, public: &[u8]) -> Result<Certified, String> {
        let state = self.state();
        let (_, authority) = self
            .authority()
            .ok_or("this node does not have the key of the authority")?;
        let cluster = state.cluster().ok_or("this node has no cluster yet")?;
        let key = key_id(public);
        let node = state
            .member_with(&key)
            .ok_or("no member in the log of this node has that key")?;
        let member = node.raft_id;
        let own = [&*node.address, node.peer_address()];
        let own = own.map(|address| HostPort::parse("address", address));
        let own = own.iter().flatten().map(|address| &*address.host);
        let hosts: BTreeSet<&str> = ["localhost", "127.0.0.1", "::1"]
            .into_iter()
            .chain(own)
            .collect();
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
        // Clients go by dates. So that a node with a wrong clock does not shut them out, the time in the log counts, too.
        let skew = |it: UnixMillis| it.saturating_since(at).max(at.saturating_since(it));
        let times = || {
            let in_log = state.events().map(|event| event.at);
            in_log.filter(|it| skew(*it) < CLOCK_SKEW_MAX).chain([at])
        };
        let earliest = times().min().unwrap_or(at);
        let latest = times().max().unwrap_or(at);
        let certificate = authority.issue_at(&certificate, (earliest, latest));
        Ok(Certified {
            certificate: certificate.map_err(|error| error.to_string())?,
            at: latest,
            authorities: authorities(&self.known.load(), &state).to_vec(),
        })
    }
}
