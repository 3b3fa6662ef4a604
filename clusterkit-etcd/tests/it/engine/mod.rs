//! The control plane on a real etcd.
