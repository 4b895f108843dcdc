//! The API operations for any kind and transport, with authentication, authorization and admission.
#![forbid(unsafe_code)]

pub mod admission;
pub mod auth;
pub mod backend;
pub mod cluster_config;
pub mod counters;
pub mod crd;
pub mod disruption;
pub mod names;
pub mod ops;
pub mod queries;
pub mod reviews;
pub mod settings;
pub mod token_request;
