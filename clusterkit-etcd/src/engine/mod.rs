//! The control plane on etcd.
