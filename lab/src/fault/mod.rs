//! What can be broken between the nodes: ports moved off the switch ([`underlay`]), and wires
//! that lose or hold up packets ([`state`] says which, the rest does it).

pub mod delay_line;
mod filter;
pub(crate) mod isolation;
mod netem;
mod nft;
pub(crate) mod ports;
pub(crate) mod shaper;
pub mod state;
pub mod underlay;
mod wire;
