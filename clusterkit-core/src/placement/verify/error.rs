//! [`VerifyError`]: the reasons why a placement is not accepted.

use crate::placement::input::PlacementError;

/// Reason why a placement was not accepted. Each variant names the first violation found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The input exceeds a limit.
    #[error("invalid input: {0}")]
    Input(PlacementError),
    /// The placement carries no certificate, or one for another number of nodes.
    #[error("the placement has no certificate for {nodes} nodes")]
    NoCertificate {
        /// The number of nodes in the input.
        nodes: usize,
    },
    /// A row breaks a rule.
    #[error("partition {partition}: {rule}")]
    Row {
        /// The partition.
        partition: u32,
        /// The broken rule.
        rule: &'static str,
    },
    /// The cap per zone does not follow from the policy.
    #[error("the cap of {per_zone} replicas per zone does not follow from the policy")]
    ZoneCap {
        /// The cap in the certificate.
        per_zone: u32,
    },
    /// The water levels do not give fair shares.
    #[error("the shares are not fair: {rule}")]
    Level {
        /// The broken rule.
        rule: &'static str,
    },
    /// A node's load is not the floor or the ceiling of its share.
    #[error("node {node} holds {load} replicas, its share is {floor} to {ceil}")]
    Load {
        /// The node's position in the input.
        node: u16,
        /// The number of its replicas in free partitions.
        load: u32,
        /// The fewest it should hold.
        floor: u32,
        /// The most it should hold.
        ceil: u32,
    },
    /// A number in the placement does not match its rows.
    #[error("the placement states {claimed} {what}, its rows have {counted}")]
    Count {
        /// The kind of change counted.
        what: &'static str,
        /// The number in the placement.
        claimed: u32,
        /// The number counted in the rows.
        counted: u32,
    },
    /// The prices do not prove that nothing better exists.
    #[error("the prices prove that {what} cost at least {bound}, these cost {cost}")]
    NotMinimal {
        /// The kind of cost.
        what: &'static str,
        /// The cost of the placement.
        cost: i128,
        /// The proven lower bound.
        bound: i128,
    },
}
