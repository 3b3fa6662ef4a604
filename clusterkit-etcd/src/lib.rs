//! Runs a ClusterKit cluster on an existing etcd.
