//! Commands that run a test several times, or again.

mod explore;
mod minimize;
mod replay;
mod seeds;
mod shrink;
mod venue;

pub use self::{
    explore::Explore,
    replay::EarlierRun,
    seeds::run_seeds,
    shrink::{Shrink, Shrunk},
    venue::{FreshLab, Venue},
};
