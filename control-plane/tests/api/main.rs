//! One real member with real TLS on loopback, and clients of every role.
#![allow(clippy::unwrap_used, missing_docs)]

mod access;
mod bed;
mod custom_resources;
mod dual_stack;
mod expired;
mod extension;
mod fixtures;
mod heartbeats;
mod join;
mod kinds;
mod leader;
mod log;
mod members;
mod objects;
mod overload;
mod patches;
mod recovery;
mod rest;
mod rest_client;
mod rest_protobuf;
mod rest_streams;
mod rotation;
mod secrets;
mod trust;
mod writes;
