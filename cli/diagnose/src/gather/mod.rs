//! All I/O of a diagnosis: the questions that judges can ask.

pub(crate) mod cluster;
pub(crate) mod gateway_api;
pub(crate) mod node;
pub(crate) mod objects;
pub(crate) mod pods;
pub(crate) mod question;
pub(crate) mod request;
