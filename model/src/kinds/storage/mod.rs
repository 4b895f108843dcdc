//! The `storage.k8s.io` API group.

mod storage_class;
