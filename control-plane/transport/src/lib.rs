//! The gRPC and REST servers, and the services that involve other members or the node agents.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "most items are public only for the start-up code")]

pub mod aggregation;
pub mod backup;
pub mod cluster;
pub mod grpc;
pub mod heartbeats;
pub mod limits;
pub mod monitoring;
pub mod observer;
pub mod outbound;
pub mod rest;
pub mod volumes;
