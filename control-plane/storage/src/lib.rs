//! Volume operations, backups and restores.
//!
//! A transport authorizes the caller, calls an operation here, and maps its typed error. Any member serves these calls.
//! An operation that outlasts its request is recorded in the store, and a loop under
//! [`while_leading`](trellis_base::leader::while_leading) carries it out, so that the next leader can resume it.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "items are public only for the other crates of the control plane")]

pub mod backup;
pub mod volumes;
