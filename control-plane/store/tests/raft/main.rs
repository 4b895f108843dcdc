//! Tests of the Raft layer on real sockets and on real and simulated disks.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod cluster;
mod crash;
mod disk;
mod salvage;
mod simdisk;
mod suite;
mod support;
