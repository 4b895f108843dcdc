//! What surrounds a test: this machine, credentials, the members and timing of the cluster, its ingress and its mesh.

pub(crate) mod credentials;
pub(crate) mod host;
pub(crate) mod host_paths;
pub(crate) mod ingress;
pub(crate) mod members;
pub(crate) mod mesh;
pub(crate) mod redaction;
pub(crate) mod timing;
