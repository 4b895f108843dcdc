//! Helpers that the tests of several crates share. A development dependency only.
//!
//! This crate depends on no other Trellis crate, so any of them can use it, and their changes do not rebuild it.
#![allow(clippy::unwrap_used, reason = "a helper that fails should fail the test")]

pub mod command_reference;
pub mod files;
pub mod oidc;
pub mod ports;
pub mod restic;
pub mod seaweedfs;

/// A Python program that makes seeded changes of every kind to a tree. Its first lines give its arguments.
pub const CHURN: &str = include_str!("../churn.py");
