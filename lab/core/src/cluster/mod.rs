//! Installing the real cluster on a lab's nodes, as an administrator would: `init` on the first,
//! a token and a `join` on each other, daemons on all; then waiting until all are Ready.

mod labels;
pub mod restore;
pub mod up;
pub(crate) mod voters;
pub mod workload;

pub use crate::client::{Api, Change, Client, Kubectl, LogReader, api, contexts, decode, kubeconfig};
