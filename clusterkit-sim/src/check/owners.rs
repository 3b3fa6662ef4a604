//! Checks which nodes acted as primary of a partition, and when, in virtual time.
//!
//! Without tokens, a deposed primary may keep acting as primary for a while. Even then, two nodes
//! must never be accepted under the same epoch ([`check_epochs`]). An ownership token guarantees
//! mutual exclusion: while the token of one node is valid, no other node has one
//! ([`check_tokens`]). Virtual time is the true time of the simulation, which no node can read.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::id::{Epoch, PartitionId, RaftId};

// xtask compiles this file too (`scenarios/register.rs`), so `Violation` is all that it may import
// from this crate.
use super::Violation;

/// One node's claim to be the primary of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "node, partition and time")]
pub struct PrimaryClaim {
    /// The node that claims to be the primary.
    pub node: RaftId,
    /// The partition.
    pub partition: PartitionId,
    /// The epoch of the partition.
    pub epoch: Epoch,
    /// Start of the claim. For a token: when it was granted, or the last renewal up to which it was
    /// valid without a gap.
    pub from: Duration,
    /// End of the claim (exclusive). For a token: when it expires by the node's own clock,
    /// converted to virtual time, or when the node releases it.
    pub until: Duration,
}

/// Checks that no two nodes were primary of a partition under the same epoch, at whatever times.
///
/// # Errors
/// `two-primaries`, with both claims.
pub fn check_epochs(claims: &[PrimaryClaim]) -> Result<(), Violation> {
    let mut first: BTreeMap<(PartitionId, Epoch), &PrimaryClaim> = BTreeMap::new();
    for claim in claims {
        let key = (claim.partition, claim.epoch);
        let known = first.entry(key).or_insert(claim);
        if known.node != claim.node {
            let at = known.from.max(claim.from);
            let detail = format!("{known}, and under the same epoch {claim}");
            return Err(Violation::new("two-primaries", detail, at));
        }
    }
    Ok(())
}

/// Checks that tokens of one partition held by different nodes never overlap, and that no token of
/// an earlier epoch begins after one of a later epoch.
///
/// # Errors
/// `tokens-overlap` or `token-of-the-past`, with both claims.
pub fn check_tokens(claims: &[PrimaryClaim]) -> Result<(), Violation> {
    check_epochs(claims)?;
    let mut sorted: Vec<&PrimaryClaim> = claims.iter().filter(|c| c.from < c.until).collect();
    sorted.order_by_key(|claim| (claim.partition, claim.from, claim.epoch, claim.node));
    for tokens in sorted.chunk_by(|a, b| a.partition == b.partition) {
        check_partition(tokens)?;
    }
    Ok(())
}

/// Checks the tokens of one partition, sorted by their start.
fn check_partition(tokens: &[&PrimaryClaim]) -> Result<(), Violation> {
    let Some((&first, rest)) = tokens.split_first() else {
        return Ok(());
    };
    let mut newest = first;
    // The two claims with the latest ends, held by different nodes.
    let mut longest: &PrimaryClaim = first;
    let mut second: Option<&PrimaryClaim> = None;
    for &token in rest {
        let other = if longest.node == token.node {
            second
        } else {
            Some(longest)
        };
        if let Some(other) = other.filter(|other| other.until > token.from) {
            let both = other.until.min(token.until) - token.from;
            let detail = format!("{other} and {token} overlap for {both:?}");
            return Err(Violation::new("tokens-overlap", detail, token.from));
        }
        if token.epoch < newest.epoch {
            let detail = format!("{token} begins after {newest}");
            return Err(Violation::new("token-of-the-past", detail, token.from));
        }
        newest = token;
        if longest.node == token.node {
            if token.until > longest.until {
                longest = token;
            }
        } else if token.until > longest.until {
            (longest, second) = (token, Some(longest));
        } else if second.is_none_or(|second| token.until > second.until) {
            second = Some(token);
        }
    }
    Ok(())
}

impl fmt::Display for PrimaryClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.from.as_secs_f64();
        let until = self.until.as_secs_f64();
        let Self {
            node,
            partition,
            epoch,
            ..
        } = self;
        write!(
            f,
            "node {node} owns partition {partition} under epoch {epoch} [{from:.6} to {until:.6}]"
        )
    }
}
