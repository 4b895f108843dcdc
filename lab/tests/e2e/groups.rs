//! Which scenarios may run while others do. A lab runs one scenario at a time, so they share only the machine.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Needs the default timeouts, and waits for whatever it expects. The default for short scenarios.
    Faults,
    /// Waits for no failure to be detected, so its lab can have longer timeouts and the machine can be saturated.
    NoFaults,
    /// The default for long scenarios, which mostly wait for a database or for a fault to end.
    Long,
    /// Like `Faults`, on a lab with IPv6, which cannot be turned off again for other scenarios.
    DualStack,
    /// Asserts that something does not happen at the default timeouts. No other lab runs meanwhile.
    Quiet,
}

impl Group {
    /// In running order.
    pub const ALL: [Self; 5] = [Self::Faults, Self::NoFaults, Self::Long, Self::DualStack, Self::Quiet];

    /// How many labs run at once.
    pub fn labs(self, jobs: usize) -> usize {
        match self {
            Self::Faults | Self::DualStack => jobs.div_ceil(2),
            Self::NoFaults | Self::Long => jobs,
            Self::Quiet => 1,
        }
    }

    /// The least `TRELLIS_PATIENCE`.
    pub fn timeout_scale(self) -> u32 {
        if self == Self::NoFaults { 3 } else { 1 }
    }
}
