//! Turns the entries of Jepsen's nemesis into faults for the timeline. No verdict depends on them.

use super::value::shorten;
use crate::{Seconds, history::FaultSpan};

const MAX_FAULTS: usize = 1000;
/// How the functions begin that end a fault, by convention.
const ENDINGS: [&str; 6] = ["stop", "heal", "resume", "recover", "restart", "reset"];

#[derive(Default)]
pub(super) struct Nemesis {
    pub faults: Vec<FaultSpan>,
    /// The function that was invoked and has not completed. Both entries have the type `:info`.
    running: Option<String>,
    /// The faults that no entry has ended, by their indexes.
    open: Vec<usize>,
}

impl Nemesis {
    pub fn add(&mut self, function: &str, at: Seconds) {
        if self.running.take().is_some_and(|running| running == function) {
            return;
        }
        self.running = Some(function.to_owned());
        // `:start` begins a partition, but it also starts the processes after a `:kill`.
        let follows_kill = self.open.last().is_some_and(|fault| self.faults[*fault].label == "kill");
        if ENDINGS.iter().any(|ending| function.starts_with(ending)) || (function == "start" && follows_kill) {
            if let Some(fault) = self.open.pop() {
                self.faults[fault].end = at;
            }
        } else if self.faults.len() < MAX_FAULTS {
            self.open.push(self.faults.len());
            self.faults.push(FaultSpan { label: shorten(function), start: at, end: at, ..FaultSpan::default() });
        }
    }
}
