//! Commands that run a test several times, or again.

mod seeds;
mod venue;

pub use self::{
    seeds::run_seeds,
    venue::{FreshLab, Venue},
};

/// Writes a line of progress. A closed stderr is no reason to stop.
fn say(line: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{}", super::report::printable(line));
}
