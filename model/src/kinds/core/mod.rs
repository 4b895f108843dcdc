//! The core API group.

mod config_map;
mod endpoints;
mod event;
mod namespace;
mod node;
mod pod;
mod secret;
mod service;
mod service_account;
