//! What the CLI, a restore and `clusterkit-agent` share about durable objects.

/// The agent serves operators below this path of the cluster port. Unlike the other paths of an
/// application, it needs the role `operate`.
pub const OPERATOR_PATH: &str = "/_clusterkit/";

/// While this key of custom data exists, no alarm of an object fires. Its value is the reason.
pub const ALARMS_PAUSED_KEY: &str = "clusterkit:alarms-paused";
