//! The API operations for any kind and transport, with authentication, authorization and admission.
#![forbid(unsafe_code)]

pub mod admission;
pub mod audit;
pub mod auth;
pub mod backend;
mod background;
mod body;
pub mod certificates;
mod clock;
pub mod cluster_config;
pub mod counters;
pub mod crd;
mod deletion;
pub mod disruption;
pub mod dual_stack;
pub mod encode;
mod error;
pub mod keys;
pub mod names;
pub mod ops;
pub mod outbound;
pub mod queries;
pub mod raw_spec;
pub mod reviews;
mod rotation;
pub mod schemas;
mod seal;
pub mod seed;
pub mod settings;
mod stored;
mod target;
pub mod token_request;
mod uid;
pub mod virtual_ip_holder;
pub mod virtual_ips;

use trellis_expressions::{budget, cel, formats, pattern};
