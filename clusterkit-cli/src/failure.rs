//! The outcome of a command. Scripts rely on the exit codes: the manual's page "The CLI" lists
//! them.

use std::fmt;
use std::process::ExitCode;

use clusterkit_base::input::escaped;
use clusterkit_client::http::HttpError;
use clusterkit_http::api::{ProblemCode, describe};

/// The result of a command that ran to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The change was made, or the check passed.
    Yes,
    /// The check failed, or the user declined.
    No,
    /// The application of `run` has exited with this code.
    #[cfg(unix)]
    Exit(u8),
}

impl Answer {
    pub(crate) const fn is(yes: bool) -> Self {
        if yes { Self::Yes } else { Self::No }
    }
}

impl From<Answer> for ExitCode {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Yes => Self::SUCCESS,
            Answer::No => Self::from(10),
            #[cfg(unix)]
            Answer::Exit(code) => Self::from(code),
        }
    }
}

/// The reason why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cluster or this machine refused it.
    Refused(String),
    /// The resource does not exist, or no longer does.
    Missing(String),
    /// The arguments are wrong.
    Usage(String),
    /// No node or no leader was reached, and nothing has changed.
    Unreachable(String),
    /// The cluster has changed since the preview or the revision.
    Outdated(String),
    /// The outcome is unknown: the change may or may not have been applied.
    Unknown(String),
    /// The wait timed out; the work continues in the cluster.
    Unfinished(String),
}

impl Failure {
    pub(crate) fn exit(&self) -> ExitCode {
        ExitCode::from(match self {
            Self::Refused(_) | Self::Missing(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable(_) => 3,
            Self::Outdated(_) => 4,
            Self::Unknown(_) => 5,
            Self::Unfinished(_) => 11,
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(text)
            | Self::Missing(text)
            | Self::Usage(text)
            | Self::Unreachable(text)
            | Self::Outdated(text)
            | Self::Unfinished(text) => f.write_str(&escaped(text)),
            Self::Unknown(text) => {
                write!(
                    f,
                    "{}. Check the cluster's state before you retry the command",
                    escaped(text)
                )
            }
        }
    }
}

impl From<HttpError> for Failure {
    fn from(error: HttpError) -> Self {
        if error.is_outcome_unknown() {
            return Self::Unknown(describe(&error));
        }
        let Some(problem) = error.problem() else {
            let text = describe(&error);
            return match error {
                HttpError::Unreachable { .. } => Self::Unreachable(text),
                HttpError::Invalid { .. } => Self::Usage(text),
                HttpError::Status { .. } | HttpError::Protocol { .. } => {
                    Self::Refused(format!("{text}. This is not a ClusterKit node"))
                }
                _ => Self::Refused(text),
            };
        };
        let text = format!("{}: {}", problem.code, problem.message);
        match problem.code {
            ProblemCode::StaleEpoch | ProblemCode::PreconditionFailed => Self::Outdated(text),
            ProblemCode::OutcomeUnknown => Self::Unknown(text),
            code if code.status() == 404 => Self::Missing(text),
            code if code.status() == 503 => Self::Unreachable(text),
            _ => Self::Refused(text),
        }
    }
}
