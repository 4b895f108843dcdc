//! The machine that this program runs on: what it must have to carry a node, who owns which file
//! of the configuration, and the services that an installation brings.

pub mod durable;
pub mod facts;
pub mod lab_node;
pub mod owners;
pub mod pod_dns;
pub mod ports;
pub mod services;
pub mod subnet;
pub mod ufw;
