//! The commands that start and resume each operation.

use std::fs;
use std::sync::{Mutex, PoisonError};
use std::thread;

use anyhow::{Result, ensure};

use super::command::{Control, POLL_PERIOD, join};
use super::lab::{APPLY, LOGS_ON_NODE, Lab, PASSPHRASE};
use super::settle::{self, until};
use super::view::{RestoreStatus, View};
use super::{ballast, clones, lost_nodes, trash};
use crate::action::{Action, Archive, CLAIMS, Claim, Damage, EXPANDED_BYTES, EXTRA_NODE, Node, Scope};
use crate::history::{Exit, Expiry, Observation, Operation, Outcome};
use crate::journal::now;
use crate::plan::{ENTRY_LISTED, RestorePhase};

const SHORT_TTL_SECONDS: u64 = 20;

/// Acts for one round.
pub struct Operator<'a> {
    pub lab: &'a Lab,
    pub before: &'a Observation,
    /// The ID of the last restore before the round.
    pub earlier_restore: Option<String>,
    pub is_retry: bool,
    /// An earlier round restored the whole cluster, which forgets the moves since its backup.
    pub was_rebuilt: bool,
    pub expiries: Mutex<Vec<Expiry>>,
}

/// Each archive has a directory, in which its command's temporary file can be seen.
fn directory(archive: Archive) -> String {
    format!("archive-{}", archive.0)
}

fn file(archive: Archive) -> String {
    format!("{}/file", directory(archive))
}

/// Whether the command has begun to write its archive, or else to print.
pub fn is_under_way(lab: &Lab, action: &Action, control: &Control) -> bool {
    let Some(archive) = action.output() else { return control.has_printed() };
    let mut files = fs::read_dir(lab.output.join(directory(archive))).into_iter().flatten().flatten();
    files.any(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0))
}

pub fn expand_command() -> String {
    let size = format!("{}Mi", EXPANDED_BYTES >> 20);
    let patch = serde_json::json!({"spec": {"resources": {"requests": {"storage": size}}}});
    format!("trellis -n {} patch pvc {} -p {patch}", Claim::Full.namespace(), Claim::Full)
}

pub fn scale_command(replicas: usize) -> String {
    format!("trellis -n {} scale statefulset db --replicas {replicas}", Claim::Db0.namespace())
}

fn restore_claims_command(archive: Archive, claims: &[Claim]) -> String {
    let flags: Vec<_> = claims.iter().map(|claim| format!("--claim {}/{claim}", claim.namespace())).collect();
    format!("trellis cluster restore {} --volumes-only --yes {}", file(archive), flags.join(" "))
}

fn unknown(error: anyhow::Error) -> Exit {
    Exit { outcome: Outcome::Unknown, output: format!("{error:#}") }
}

impl Operator<'_> {
    pub fn start(&self, action: &Action, control: &Control) -> Operation {
        let started = now();
        let exit = self.perform(action, control).unwrap_or_else(unknown);
        let ended = now();
        control.finish();
        let after = self.observe(action, &exit);
        Operation { action: action.clone(), started, ended, earlier: Vec::new(), exit, restarts: 0, after }
    }

    /// Runs the command that the manual gives for a failed operation.
    pub fn resume(&self, operation: &mut Operation) {
        let exit = match self.resume_command(operation) {
            Ok(Some(line)) => self.lab.run(&line).exit(),
            Ok(None) => {
                operation.restarts += 1;
                self.perform(&operation.action, &Control::default()).unwrap_or_else(unknown)
            }
            Err(error) => unknown(error),
        };
        operation.ended = now();
        operation.after = self.observe(&operation.action, &exit);
        operation.earlier.push(std::mem::replace(&mut operation.exit, exit));
    }

    fn observe(&self, action: &Action, exit: &Exit) -> Option<Observation> {
        // A patch only requests an expansion, and the others show in the data.
        let is_visible = *action != Action::Expand && action.input().or(action.output()).is_none();
        if !is_visible || exit.outcome != Outcome::Succeeded {
            return None;
        }
        View::of_kinds(self.lab, "pv,pvc,statefulsets").ok().map(|view| view.observation())
    }

    /// `None` if the first command must be repeated.
    fn resume_command(&self, operation: &Operation) -> Result<Option<String>> {
        Ok(match &operation.action {
            Action::Restore { scope: Scope::Claims(_) | Scope::Cluster(_), archive } => {
                let status = RestoreStatus::read(self.lab)?;
                // Resuming reports a deleted claim as missing, and advises a new restore that names it.
                let names_claim = operation.exit.output.contains("--claim NAMESPACE/NAME");
                if names_claim && !status.in_progress {
                    return Ok(None);
                }
                let is_recorded = status.id != self.earlier_restore && status.phase <= RestorePhase::Completed;
                (is_recorded || !status.pending_volumes.is_empty()).then(|| restore_claims_command(*archive, &[]))
            }
            // Once the data is in place, the entry has left the trash.
            Action::Undelete { .. } => {
                let status = RestoreStatus::read(self.lab)?;
                let is_done = status.id != self.earlier_restore && status.phase == RestorePhase::Completed;
                is_done.then(|| "trellis cluster restore-status".to_owned())
            }
            Action::AddMember if self.lab.directory(EXTRA_NODE).exists() => {
                self.lab.run(&format!("trellis-lab start {EXTRA_NODE}"));
                Some(format!("trellis cluster add {EXTRA_NODE}"))
            }
            _ => None,
        })
    }

    fn perform(&self, action: &Action, control: &Control) -> Result<Exit> {
        let run = |line: &str| self.lab.run_with(line, control).exit();
        let volume = |verb: &str, claim: Claim, rest: &str| {
            run(&format!("trellis -n {} volume {verb} {claim} {rest}", claim.namespace()))
        };
        if let Some(archive) = action.output() {
            fs::create_dir_all(self.lab.output.join(directory(archive)))?;
        }
        // A forgotten move has left a copy on its target, which only `--force` replaces.
        let force = if self.was_rebuilt && self.is_retry { " --force" } else { "" };
        Ok(match *action {
            Action::Move { claim, to } => volume("move", claim, &format!("--to {to}{force}")),
            Action::MoveToFullDisk { claim, to } => {
                volume("move", claim, &format!("--to {to}{}", if self.was_rebuilt { " --force" } else { "" }))
            }
            Action::Clone { claim, to } => clones::create(self.lab, claim, to, control)?,
            Action::Abandon { claim, moving_to, archive } => {
                trash::expect_entry(self.lab, claim, self.before.volumes.get(&claim).copied(), &file(archive))?;
                lost_nodes::abandon(self, claim, moving_to)?
            }
            Action::LoseNode(node) => lost_nodes::replace(self, node)?,
            Action::Purge(claim) if trash::list(self.lab)?.iter().all(|entry| entry.claim != claim.to_string()) => {
                Exit { outcome: Outcome::Succeeded, output: "nothing is left to purge".to_owned() }
            }
            Action::Purge(claim) => volume("purge", claim, "--yes"),
            Action::CancelMove { claim, to } => match volume("move", claim, &format!("--to {to} --no-wait{force}")) {
                Exit { outcome: Outcome::Succeeded, .. } => volume("move", claim, "--cancel"),
                not_started => not_started,
            },
            Action::Export { claim, archive } => volume("export", claim, &format!("{} --force", file(archive))),
            Action::Import { claim, archive } => volume("import", claim, &format!("{} --replace", file(archive))),
            Action::DamagedImport { claim, archive, damage } => {
                let copy = self.damaged_copy(archive, damage)?;
                let output =
                    self.lab.run(&format!("trellis -n {} volume import {claim} {copy} --replace", claim.namespace()));
                // A conflict or a missing claim says nothing about the archive.
                ensure!(matches!(output.code, Some(0 | 1)), "{}", output.exit().output);
                output.exit()
            }
            Action::Backup(archive) => run(&format!("trellis cluster backup {} --volumes --force", file(archive))),
            Action::Restore { ref scope, archive } => run(&self.restore_command(scope, archive)?),
            Action::CancelRestore(archive) => self.cancel_restore(archive, control)?,
            Action::RestoreObjects(archive) => {
                run(&(self.restore_command(&Scope::Namespace(Claim::Db0), archive)? + " --objects-only"))
            }
            Action::RecreateSet(claim) => {
                let (namespace, name) = (claim.namespace(), claim.stateful_set());
                match run(&format!("trellis -n {namespace} delete statefulset {name} --cascade=orphan")) {
                    Exit { outcome: Outcome::Succeeded, .. } => run(APPLY),
                    not_deleted => not_deleted,
                }
            }
            Action::Expand => self.with_new_pod(Claim::Full, run(&expand_command())),
            Action::Drain(node) => run(&format!("trellis drain {node} --move-volumes")),
            Action::Scale(replicas) => run(&scale_command(replicas)),
            Action::DeleteClaim(claim) => self.delete_claim(claim)?,
            Action::TrashClaim { claim, archive } => {
                trash::expect_entry(self.lab, claim, None, &file(archive))?;
                self.delete_claim(claim)?
            }
            Action::Undelete { claim, archive } => {
                let entry = trash::find_entry(self.lab, &file(archive))?;
                run(&format!("trellis -n {} volume undelete {entry} --replace", claim.namespace()))
            }
            Action::Expire(claim) => {
                let set_ttl = |ttl: &str| {
                    let line = format!("trellis cluster settings set volume-trash-ttl={ttl}");
                    until(self.lab, || self.lab.run(&line).success())
                };
                set_ttl(&format!("{SHORT_TTL_SECONDS}s"))?;
                let exit = self.expire(claim, control);
                set_ttl("24h")?;
                exit?
            }
            Action::Rotate(ref key) if key == "token-key" => run("trellis cluster rotate token-key --grace-period 0"),
            Action::Rotate(ref key) => run(&format!("trellis cluster rotate {key}")),
            Action::AddMember => run(&format!("trellis-lab add {EXTRA_NODE} --control-plane")),
            Action::RemoveMember => run(&format!("trellis-lab remove {EXTRA_NODE}")),
        })
    }

    fn with_new_pod(&self, claim: Claim, exit: Exit) -> Exit {
        if exit.outcome == Outcome::Succeeded {
            settle::delete_pod(self.lab, claim);
        }
        exit
    }

    fn delete_claim(&self, claim: Claim) -> Result<Exit> {
        let exit = self.lab.run(&format!("trellis -n {} delete pvc {claim} --wait=false", claim.namespace())).exit();
        until(self.lab, || {
            let is_terminating =
                View::of_kinds(self.lab, "pvc")?.claim(claim).is_some_and(|found| found.is_terminating());
            if is_terminating {
                settle::delete_pod(self.lab, claim);
            }
            ensure!(!is_terminating, "{claim} is terminating");
            Ok(())
        })?;
        Ok(exit)
    }

    /// Fails if the entry stays, or if a fault hid it for all of its life.
    fn expire(&self, claim: Claim, control: &Control) -> Result<Exit> {
        let expected = trash::Expected::read(self.lab, claim)?;
        let started = now();
        let exit = self.delete_claim(claim)?;
        ensure!(exit.outcome == Outcome::Succeeded, "{}", exit.output);
        until(self.lab, || expected.check_volume_is_gone(self.lab))?;
        let mut was_listed = false;
        until(self.lab, || {
            let is_listed = expected.find(self.lab)?.is_some();
            if is_listed && !was_listed {
                was_listed = true;
                control.printed().push_str(ENTRY_LISTED);
            }
            ensure!(!is_listed, "the entry of {claim} has not expired");
            Ok(())
        })?;
        let expiry = Expiry { claim, ttl: SHORT_TTL_SECONDS * 1_000_000, started, missing_at: now() };
        self.expiries.lock().unwrap_or_else(PoisonError::into_inner).push(expiry);
        ensure!(was_listed, "the entry of {claim} was never listed");
        Ok(exit)
    }

    fn damaged_copy(&self, archive: Archive, damage: Damage) -> Result<String> {
        let mut bytes = fs::read(self.lab.output.join(file(archive)))?;
        let middle = bytes.len() / 2;
        ensure!(middle > 0, "the export is empty");
        match damage {
            Damage::Zeros => bytes.fill(0),
            Damage::Truncated => bytes.truncate(middle),
            Damage::FlippedBit => bytes[middle] ^= 1,
        }
        let copy = format!("{}/{damage:?}", directory(archive));
        fs::write(self.lab.output.join(&copy), bytes)?;
        Ok(copy)
    }

    fn restore_command(&self, scope: &Scope, archive: Archive) -> Result<String> {
        Ok(match scope {
            Scope::Claims(claims) => restore_claims_command(archive, claims),
            Scope::Namespace(claim) => {
                ballast::delete(self.lab, claim.namespace());
                format!("trellis cluster restore {} --only-namespace {} --yes", file(archive), claim.namespace())
            }
            Scope::Cluster(node) => {
                fs::copy(self.lab.output.join(file(archive)), self.lab.logs(*node).join("backup"))?;
                let (name, value) = PASSPHRASE;
                format!(
                    "trellis-lab exec {node} -- env {name}={value} trellis cluster restore {LOGS_ON_NODE}/backup --yes"
                )
            }
        })
    }

    fn cancel_restore(&self, archive: Archive, control: &Control) -> Result<Exit> {
        // The first try races with the swap. A retry must win, so a stopped agent holds the restore back.
        let held = self.before.volumes.get(&Claim::Full).filter(|_| self.is_retry);
        let agent = |verb: &str, node: &Node| self.lab.run(&format!("trellis-lab daemon {verb} {node} node-agent"));
        held.map(|node| agent("stop", node).success()).transpose()?;
        let interrupted = thread::scope(|scope| {
            let restore = scope.spawn(|| self.lab.run_with(&restore_claims_command(archive, &CLAIMS), control));
            let has_begun =
                || control.has_printed() && RestoreStatus::read(self.lab).is_ok_and(|status| status.in_progress);
            while !restore.is_finished() && !has_begun() {
                thread::sleep(POLL_PERIOD * 10);
            }
            control.kill();
            join(restore).exit()
        });
        held.map(|node| agent("start", node).success()).transpose()?;

        let cancelled = until(self.lab, || {
            let exit = self.lab.run("trellis cluster restore-cancel").exit();
            ensure!(exit.outcome != Outcome::Unknown, "{}", exit.output);
            Ok(exit)
        })?;
        let status = until(self.lab, || RestoreStatus::read(self.lab))?;
        if status.id == self.earlier_restore || status.phase == RestorePhase::Completed {
            return Ok(Exit {
                outcome: Outcome::Failed,
                output: format!("nothing to cancel after: {}", interrupted.output),
            });
        }
        Ok(cancelled)
    }
}
