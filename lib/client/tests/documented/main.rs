//! The Rust example that the manual of 0.9.0 links to must keep compiling.
//!
//! `deploy.rs` stands for users' programs, so never edit it. An end-to-end scenario runs the current example.

#[expect(dead_code, reason = "it only has to compile")]
mod deploy;
