//! The pod network of one node: addresses, links, routes, policy; and its part in gossip.
//!
//! Each subsystem ([`pods`], [`routes`], [`tunnel`], [`policy`], [`masquerade`], [`services`]) has a pure planner,
//! its own state and a dirty flag. The [`engine`] runs them on one thread against the [`cluster`]
//! state, and they act through [`kernel`], the only code that speaks netlink or nftables. The engine's
//! events come from API watches ([`api`]), gossip ([`member`]), the node's sockets ([`serve`],
//! [`handoff`]) and kernel notifications ([`drift`]).
#![forbid(unsafe_code)]

pub mod announce;
pub mod api;
pub mod cluster;
mod daemon;
pub mod dns;
pub mod doorkeeper;
pub mod drift;
pub mod engine;
#[cfg(test)]
mod fixture_tests;
pub mod flows;
mod gossip_port;
pub mod handoff;
mod host;
pub mod kernel;
pub mod keys;
mod lost;
pub mod masquerade;
pub mod member;
pub mod monitoring;
mod paths;
pub mod pods;
pub mod policy;
pub mod relay;
pub mod renew;
pub mod routes;
pub mod serve;
pub mod services;
pub mod store;
pub mod tunnel;
pub mod virtual_ips;
pub mod withdraw;

pub use daemon::main;
pub use pods::{ipam, links};
