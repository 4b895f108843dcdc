//! What can be broken between the nodes: ports moved off the switch ([`underlay`]), and wires
//! that lose or hold up packets ([`state`] says which, the rest does it).

#[doc(hidden)]
pub mod calls;
pub mod connections;
#[doc(hidden)]
pub mod corruption;
mod filter;
#[doc(hidden)]
pub mod intercept;
mod ip;
#[doc(hidden)]
pub mod isolation;
pub mod kernel;
mod netem;
pub(crate) mod nft;
#[doc(hidden)]
pub mod ports;
#[doc(hidden)]
pub mod shaper;
pub mod state;
pub mod underlay;
#[doc(hidden)]
pub mod volume;
mod wire;
