//! The framework that the controllers and the scheduler run on, on the leader only.
//!
//! ```text
//!   store watch ──> cache ──> watches ──> queue ──> Controller::reconcile ──> Plan ──> writer
//!   inputs (leases, samples) ──> Controller::input ──^            Controller::completed <──┘
//! ```
//!
//! - [`controller`]: the trait to implement; [`watch`]: how it declares the kinds that it reads;
//! - [`cache`]: every object as of exactly one revision;
//! - [`queue`]: keys, never events; a key is not reconciled again until the cache shows its last write;
//! - [`plan`]: one transaction, its Events, and when to requeue;
//! - [`engine`]: all of the above as one state machine without I/O;
//! - [`writer`]: admits and proposes transactions, fenced by the leader's term;
//! - [`driver`]: the task that connects store, engine and writer.
//!
//! The framework is independent of the kinds that controllers manage. It knows only that Namespaces contain objects,
//! that Events are recorded, and, in [`builtin`], that Pods run on Nodes.
#![forbid(unsafe_code)]

pub mod cache;
pub mod controller;
mod count_pacer;
pub mod driver;
pub mod engine;
pub mod input;
pub mod load;
pub mod object;
mod pause;
pub mod plan;
pub mod pod_deletion;
pub mod queue;
pub mod queue_metrics;
mod read_budget;
pub mod recorder;
mod request;
pub mod watch;
pub mod writer;

pub use cache::summary::Phase;
pub use cache::{Cache, Change, CrdSummary, Index, PodSummary, bound_since, builtin};
pub use controller::{Context, Controller};
pub use engine::{Engine, Transaction};
pub use input::{InputSource, Polled};
pub use object::{Cached, Item, Now, ObjectKey, controller_of, controller_ref};
pub use plan::{EventRecord, MetaEdit, Plan, TRANSACTION_BYTES, Write};
pub use request::Priority;
pub use watch::Watch;
pub use writer::{AdmittedWriter, Author, ClusterWriter, WriteError, Written};
