//! What the CLI's commands are built on: the session with the cluster, errors and exit codes, kinds, manifests,
//! output formats, logins, kubeconfigs, and checks of the local machine. It knows no command.
#![forbid(unsafe_code)]
// Doc comments of arguments are their help texts: brackets in them are the grammar's, not links.
#![allow(rustdoc::broken_intra_doc_links)]
#![cfg_attr(not(target_os = "linux"), allow(unused))]

/// As the standard library's, but a reader of stderr that has gone ends nothing: what is under way, other
/// connections among it, goes on. Messages quote servers and files, so control characters are escaped.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::print_message(&$crate::output::escaped(&format!($($text)*)))
    };
}

pub mod api_address;
pub mod duration;
pub mod error;
pub mod global;
pub mod kinds;
pub mod kubeconfig;
pub mod lab;
pub mod login;
#[cfg(target_os = "linux")]
pub mod machine;
pub mod manifest;
pub mod object;
pub mod output;
#[doc(hidden)]
pub mod platform;
pub mod redact;
pub mod selector;
pub mod session;
pub mod target;
pub mod yaml;
