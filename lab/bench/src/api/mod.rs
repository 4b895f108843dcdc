//! The control plane: writes, Pod creates, the REST API and webhooks.

pub(crate) mod etcd;
pub(crate) mod pods;
pub(crate) mod releases;
pub(crate) mod rest;
pub(crate) mod webhook;
pub(crate) mod writes;
