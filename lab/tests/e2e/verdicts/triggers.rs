//! The faults that each trigger one bug.

use std::time::Duration;

use trellis_proto::patience::stretched;
use trellis_test_store::lifecycle::CHECKPOINT_MESSAGE;

use super::SECOND_IMAGE;

#[derive(Clone, Copy, PartialEq)]
pub enum Trigger {
    DiskError,
    DiskSlow,
    Corrupt,
    ClockJump,
    Bridge,
    Flap,
    LostReplies,
    OnSync,
    OnLog,
    RestartPod,
    Drain,
    Rollout,
    /// Of every node in turn.
    Wipe,
}

impl Trigger {
    /// Whether the stores need their `preStop` hook, and time to run it.
    pub fn needs_clean_shutdown(self) -> bool {
        matches!(self, Self::RestartPod | Self::Drain)
    }

    /// The `[[fault]]` tables for these stores. `nodes` starts with that of their leaders.
    pub fn tables(self, stores: &[&str], nodes: &[&str]) -> String {
        let pods = |replicas| {
            let names = stores.iter().flat_map(|store| (0..replicas).map(move |id| format!("{store}-{id}")));
            format!("pods = {:?}", Vec::from_iter(names))
        };
        let (one, all, every_node) = (pods(1), pods(nodes.len()), format!("nodes = {nodes:?}"));
        match self {
            Self::DiskError => {
                table("disk-error", 2, 4, &[&all, "operations = 'sync'", "file = 'log'"])
                    + &table("kill", 8, 1, &[&every_node])
            }
            Self::DiskSlow => {
                table("disk-slow", 2, 6, &[&all, "delay = '60s'", "file = 'log'"])
                    + &table("kill", 7, 2, &[&every_node])
            }
            Self::Corrupt => table("corrupt", 3, 2, &[&one, "mode = 'tear'", "file = 'log'", "bytes = 5"]),
            Self::ClockJump => table("clock-jump", 2, 3, &[&one, "offset = '+30m'"]),
            Self::Bridge => table("partition", 2, 12, &[&every_node, "shape = 'bridge'"]),
            Self::Flap => {
                table("partition", 2, 35, &[&format!("node = {:?}", nodes[0]), &format!("flap = {}", time(7))])
            }
            Self::LostReplies => {
                let port = format!("port = {}", trellis_test_store::PORT);
                table("loss", 2, 8, &[&all, &port, "percent = 100", "replies_only = true"])
            }
            Self::OnSync => {
                let on = format!("on = {{ event = 'sync', file = 'log', delay = {} }}", time(1));
                table("kill", 2, 2, &[&every_node, &on])
            }
            Self::OnLog => {
                let on = format!("on = {{ event = 'log', pattern = '^{CHECKPOINT_MESSAGE}$' }}");
                let kill = |store| format!("\n[[fault]]\nkind = 'kill-container'\npod = '{store}-0'\n{on}\n");
                stores.iter().map(kill).collect()
            }
            Self::RestartPod => table("restart-pod", 2, 1, &[&one]),
            Self::Drain => table("drain", 2, 13, &[&format!("node = {:?}", nodes[0])]),
            Self::Wipe => {
                let fault = format!("kind = 'wipe'\nnode = 'any'\ncount = {}\nduration = {}", nodes.len(), time(5));
                // With this table, the test replaces the lost volumes.
                format!("\n[survival]\naccept = {stores:?}\n\n[[fault]]\n{fault}\n")
            }
            Self::Rollout => {
                let image = format!("image = {SECOND_IMAGE:?}");
                let rollout = |store: &&str| {
                    let workload = format!("workload = 'statefulset/{store}'");
                    // A rollback would undo the bug, which changes only what is in memory.
                    table(
                        "rollout",
                        2,
                        1,
                        &[&workload, &image, &format!("rollback = {}", store.starts_with("correct"))],
                    )
                };
                stores.iter().map(rollout).collect()
            }
        }
    }
}

fn table(kind: &str, at: u64, duration: u64, fields: &[&str]) -> String {
    format!("\n[[fault]]\nkind = {kind:?}\nat = {}\nduration = {}\n{}\n", time(at), time(duration), fields.join("\n"))
}

fn time(seconds: u64) -> String {
    format!("'{}s'", stretched(Duration::from_secs(seconds)).as_secs())
}
