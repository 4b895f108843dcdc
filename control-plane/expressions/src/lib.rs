//! The languages in which users write rules for the API server: CEL, Go's regular expressions and the string formats
//! of OpenAPI. Evaluation is charged to a [`budget`] of steps and memory.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "an internal crate that only the API server uses")]

pub mod budget;
pub mod cel;
pub mod formats;
pub mod pattern;
