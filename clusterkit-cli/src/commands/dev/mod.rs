//! `clusterkit dev`: runs an application as a local cluster. It needs process groups and signals, and thus Unix.

#[cfg(unix)]
mod process;
#[cfg(unix)]
mod supervisor;
#[cfg(unix)]
mod tracebacks;

#[cfg(unix)]
pub(crate) use supervisor::run;

#[cfg(not(unix))]
#[allow(clippy::unused_async, reason = "the same signature as on Unix")]
pub(crate) async fn run(
    _args: crate::args::DevArgs,
) -> Result<crate::failure::Answer, crate::failure::Failure> {
    let reason = "`clusterkit dev` needs Unix; start each node with its own NODE_ID, HTTP_ADDR and JOIN_ADDR";
    Err(crate::failure::Failure::Refused(reason.into()))
}
