//! Pods and Jobs on the nodes, compared with podman and a kubelet.

pub(crate) mod beside;
pub(crate) mod churn;
pub(crate) mod job;
pub(crate) mod kubelet;
pub(crate) mod memory;
pub(crate) mod podman;
pub(crate) mod starts;
