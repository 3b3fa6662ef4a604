//! `clusterkit dev`: runs an application as a local cluster. `os` has all that differs between Unix
//! and Windows.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod os;
mod process;
mod supervisor;
mod tracebacks;

pub(crate) use supervisor::run;
