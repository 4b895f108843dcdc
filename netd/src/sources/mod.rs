//! Where the engine's events come from, and the servers that pass on its answers.
//!
//! | Other end | Modules |
//! |---|---|
//! | The control plane | [`api`] watches and reports; [`renew`] and [`keys`] keep the credentials current |
//! | Other nodes | [`member`] gossips, and [`announce`] shares its port |
//! | The node agent | [`serve`], [`handoff`] and [`relay`] |
//! | The kernel | [`drift`] |

pub mod announce;
pub mod api;
pub mod doorkeeper;
pub mod drift;
pub(crate) mod gossip_port;
pub mod handoff;
pub mod keys;
pub mod member;
pub mod relay;
pub mod renew;
pub mod serve;
