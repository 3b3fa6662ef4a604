//! The error documents for the errors of the node's operations.

use clusterkit_http::api::{Problem, ProblemCode};

use crate::error::NodeError;

#[doc(hidden)] // for the endpoints
impl From<NodeError> for Problem {
    fn from(error: NodeError) -> Self {
        let code = match &error {
            NodeError::UnknownNode { .. } => ProblemCode::UnknownNode,
            NodeError::UnknownOperation { .. } => ProblemCode::UnknownOperation,
            NodeError::NotCancellable { .. }
            | NodeError::NotSecured
            | NodeError::Authority { .. }
            | NodeError::HasMajority
            | NodeError::StillRuns { .. } => ProblemCode::Rejected,
            NodeError::Storage { .. } => ProblemCode::Internal,
            NodeError::NoAuthority | NodeError::Keys { .. } => ProblemCode::NotReady,
            NodeError::Placement { .. } => ProblemCode::NotReady,
            NodeError::Invalid(_) => ProblemCode::InvalidArgument,
            NodeError::StalePreview { .. } => ProblemCode::StaleEpoch,
            NodeError::Timeout { .. } => ProblemCode::OutcomeUnknown,
            NodeError::Lookup(_) => ProblemCode::StaleRoute,
            NodeError::Propose(error) => error.into(),
        };
        Self::new(code, error)
    }
}
