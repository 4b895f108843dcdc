//! Limits on the work that schemas, patterns and CEL expressions can cause.
//!
//! Kubernetes' cost units decide what is accepted, but they do not bound time or memory: comparing two large objects
//! costs one unit. Steps and allocated bytes are therefore counted as well.

use std::cell::Cell;

/// The cost limit for one evaluation of one expression, as in Kubernetes.
pub const EXPRESSION_COST: u64 = 1_000_000;
/// The cost limit for all rules of a custom resource, or for one evaluation of a policy, as in Kubernetes.
pub const OBJECT_COST: u64 = 10_000_000;
/// A step is one CEL operation, one check of a value, one transition of a pattern, or a pass over 16 bytes.
pub const STEPS: u64 = 30_000_000;
const BYTES_PER_STEP: usize = 16;
/// What one expression and the variables that it shares with others may allocate.
const MEMORY_BYTES: u64 = 32 * 1024 * 1024;

/// The limit that was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    #[error("call cost exceeds limit of {EXPRESSION_COST}")]
    ExpressionCost,
    #[error("validation failed due to running out of cost budget")]
    Cost,
    #[error("validation takes more than {STEPS} steps")]
    Steps,
    #[error("the expression allocates more than {} MiB", MEMORY_BYTES >> 20)]
    Memory,
}

/// What is left for the validation of one object. Work is charged before it is done.
#[derive(Debug)]
pub struct Budget {
    cost: Cell<u64>,
    expression_cost: Cell<u64>,
    steps: Cell<u64>,
    bytes: Cell<u64>,
    /// `bytes` at the start of each expression.
    unretained_bytes: Cell<u64>,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            cost: OBJECT_COST.into(),
            expression_cost: EXPRESSION_COST.into(),
            steps: STEPS.into(),
            bytes: MEMORY_BYTES.into(),
            unretained_bytes: MEMORY_BYTES.into(),
        }
    }
}

fn take(left: &Cell<u64>, amount: u64, limit: Exceeded) -> Result<(), Exceeded> {
    let enough = left.get() >= amount.max(1);
    left.set(left.get().saturating_sub(amount));
    if enough { Ok(()) } else { Err(limit) }
}

impl Budget {
    pub fn with_steps(steps: u64) -> Self {
        Self { steps: steps.into(), ..Self::default() }
    }

    pub fn steps_left(&self) -> u64 {
        self.steps.get()
    }

    /// Starts a new group of expressions with this cost limit. Steps are never renewed.
    pub fn renew(&self, cost: u64) {
        self.cost.set(cost);
        self.unretained_bytes.set(MEMORY_BYTES);
    }

    pub fn start_expression(&self) {
        self.expression_cost.set(EXPRESSION_COST);
        self.bytes.set(self.unretained_bytes.get());
    }

    /// Evaluates a variable, which has its own cost limit and whose value outlives the current expression.
    pub(crate) fn for_variable<T>(&self, evaluate: impl FnOnce() -> T) -> T {
        let outer_cost = self.expression_cost.replace(EXPRESSION_COST);
        let (bytes, unretained) = (self.bytes.get(), self.unretained_bytes.get());
        let result = evaluate();
        self.unretained_bytes.set(unretained.saturating_sub(bytes - self.bytes.get()));
        self.expression_cost.set(outer_cost);
        result
    }

    pub fn cost(&self, units: u64) -> Result<(), Exceeded> {
        take(&self.cost, units.min(EXPRESSION_COST), Exceeded::Cost)?;
        take(&self.expression_cost, units, Exceeded::ExpressionCost)
    }

    pub fn step(&self, steps: usize) -> Result<(), Exceeded> {
        take(&self.steps, steps as u64, Exceeded::Steps)
    }

    /// Charges for one pass over a text.
    pub fn scan(&self, bytes: usize) -> Result<(), Exceeded> {
        self.step(1 + bytes / BYTES_PER_STEP)
    }

    /// Charges steps where no error can be returned. The next charge reports it.
    pub(crate) fn step_later(&self, steps: usize) {
        self.steps.set(self.steps.get().saturating_sub(steps as u64));
    }

    pub fn allocate(&self, bytes: usize) -> Result<(), Exceeded> {
        take(&self.bytes, bytes as u64, Exceeded::Memory)?;
        self.scan(bytes)
    }
}
