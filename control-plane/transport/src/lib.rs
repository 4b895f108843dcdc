//! The gRPC and REST servers. They decode a request, call an operation of a crate below, and map the error.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "most items are public only for the start-up code")]

pub mod grpc;
pub mod heartbeats;
pub mod limits;
pub mod monitoring;
pub mod observer;
pub mod rest;
mod status;
