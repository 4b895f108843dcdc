//! What all layers use: errors, the topology and the layout of a lab, and the means of this machine.

pub mod capacity;
pub mod cgroup;
pub mod concurrency;
pub mod error;
pub(crate) mod files;
pub mod http;
pub mod layout;
pub mod log_file;
#[doc(hidden)]
pub mod netlink;
pub mod netns;
pub(crate) mod paths;
pub mod power_cut;
pub mod process;
pub mod programs;
pub mod progress;
pub mod remains;
pub mod shared_network;
pub mod text_file;
pub mod toml_file;
pub mod topology;
pub mod wait;
