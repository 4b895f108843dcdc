//! The API operations for any kind and transport, with authentication, authorization and admission.
#![forbid(unsafe_code)]

pub mod admission;
pub mod audit;
pub mod auth;
pub mod backend;
mod background;
pub mod certificates;
mod clock;
pub mod cluster_config;
mod conversion;
pub mod counters;
pub mod crd;
pub mod disruption;
pub mod dual_stack;
pub mod encode;
mod error;
pub mod front_proxy;
pub mod keys;
pub mod names;
pub mod ops;
pub mod outbound;
pub mod queries;
pub mod raw_spec;
pub mod reviews;
pub mod schemas;
mod seal;
pub mod settings;
mod stored;
mod target;
pub mod token_request;
mod uid;
pub mod virtual_ips;

use trellis_expressions::{budget, cel, formats, pattern};
