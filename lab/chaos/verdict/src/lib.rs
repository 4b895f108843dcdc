//! Judges what a chaos test recorded, and renders the report. It uses no runtime, lab, file or clock.
//!
//! ```text
//! run (record, history) -> impact, causes, outages, survival -> report -> resilience, call_graph
//! ```
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "its items are public only for the other chaos crates")]

pub mod addresses;
pub mod call_graph;
pub mod causes;
pub mod dependencies;
pub mod history;
pub mod impact;
mod judge;
pub mod outages;
pub mod record;
pub mod recording;
pub mod report;
pub mod resilience;
pub mod run;
pub mod survival;

use trellis_lab_history::{Seconds, outcome};
use trellis_lab_model::{Durability, check, counts::Counts, objects, preset, weakness};
