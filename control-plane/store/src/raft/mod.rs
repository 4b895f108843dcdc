//! Raft: openraft with a log and snapshots of our own on disk, and gRPC between members.
//!
//! ```text
//! propose ─ proposer (batches) ─┬─ this member leads: openraft ─ log ─ fsync ─ majority ─ machine ─ store
//!                               └─ another leads: Leader.Propose on 2380, then wait until applied here
//! read_barrier ─ reads (one round for many) ─ read index at the leader ─ wait until applied here
//! ```
//! Owners: [`log`] what is durable, [`snapshots`] and [`machine`] the state, [`network`] and
//! [`server`] what members say to each other, [`notices`] when commit notices are delayed,
//! [`membership`] who they are, [`addresses`] where, [`version`] which feature level they support,
//! [`upkeep`] that log and disk stay bounded, [`space`] a full disk, [`offline`] and [`lockout`] rebuilding a
//! cluster, [`threads`] what runs where, [`election`] the timers, [`progress`] a leader that cannot commit,
//! [`round_trips`] and [`contact`] members that are far apart,
//! [`mod@format`] the released bytes, [`leases`] nodes' heartbeats; [`Consensus`] is all that others hold.
//!
//! A member with an empty folder waits to be added; only [`Consensus::bootstrap`] makes a
//! cluster. Elections are preceded by a pre-vote, so that a member returning from a partition
//! disturbs nobody.

mod addresses;
mod compaction;
mod config;
mod consensus;
mod contact;
pub mod disk;
mod election;
mod essential;
mod format;
mod hold;
mod leader;
mod leases;
mod lockout;
mod log;
mod machine;
mod membership;
mod network;
mod notices;
pub mod offline;
mod overview;
mod progress;
mod proposer;
mod reads;
mod round_trips;
pub mod salvage;
mod server;
mod snapshots;
mod space;
mod start;
mod threads;
mod types;
mod upkeep;
mod version;
mod wire;
mod write_check;

pub use compaction::CompactionError;
pub use config::{Payload, Tuning, TypeConfig};
pub use consensus::Consensus;
pub use hold::Hold;
pub use leases::LeasesService;
pub use lockout::{FIRST_MEMBER_ID, LOCKED_OUT_PREFIX};
pub use log::LogStore;
pub use machine::yield_to_calls;
pub use machine::{Applied, Machine};
pub use membership::MAX_VOTERS;
pub use network::{Dialer, TlsDialer};
pub use server::{LeaderService, PeerServices, RaftService};
pub use snapshots::{Draft, SnapshotFile, Snapshots, check_snapshot};
pub use start::{Options, StartError, start};
pub use types::{
    LeaderError, LeaderHooks, Leadership, LeaseGrant, LeaseGrants, Member, MemberError, MemberStatus, NetworkReport,
    NodeHeartbeat, Overview, ProposeError, QueueDepths, RaftStats,
};
