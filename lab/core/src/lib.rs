//! `trellis-lab`: whole clusters on one Linux machine, in namespaces, broken on purpose.
//!
//! A command passes through these layers from top to bottom. Each uses only those below it.
//!
//! | Layer | Holds |
//! |---|---|
//! | [`lifecycle`] | Commands on a whole lab: stop, start, add, remove, snapshots, storage and status |
//! | [`backend`] | Namespaces, Vagrant and a kubeconfig context, and the traits through which tests use them |
//! | [`cluster`] | Installing the real programs on any backend's machines, as an administrator would |
//! | [`machines`] | The trait [`machines::Backend`]: power, commands, daemons and wires |
//! | [`client`] | The cluster's API, over gRPC or `kubectl` |
//! | [`faults`] | The underlay network, and the faults of packets, calls, files and clocks |
//! | [`node`] | One node made of namespaces: its init, root file system and devices |
//! | [`disk`] | The images of node disks and network disks, and the common parts of a CSI driver |
//! | [`base`] | Errors, topology, layout, waiting, processes, cgroups, namespaces and netlink |
//!
//! Nothing here talks to a daemon but through the API, the command line and the unix sockets that it serves anyway.
//!
//! Left out on purpose: the library keeps no process of its own running. Everything that a
//! later invocation needs lies in the lab's folder (see [`base::layout`]), so that a lab survives its
//! maker and can be taken down after the maker was killed.
#![forbid(unsafe_code)]

pub mod backend;
pub mod base;
pub mod client;
pub mod cluster;
pub mod disk;
pub mod faults;
#[cfg(test)]
mod fixture_tests;
pub mod lifecycle;
pub mod machines;
pub mod node;

pub use base::error::{Error, Result};
