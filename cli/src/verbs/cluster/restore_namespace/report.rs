//! What a Namespace's restore will do, and whether it is complete.

use jiff::Timestamp;
use serde_json::{Value, json};
use trellis_backup::format::Volume;
use trellis_proto::api::namespace_restore_change::Action;
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::{BackupVolume, NamespaceRestoreClaim, NamespaceRestorePlan};

use crate::error::CliError;
use crate::output::escaped;
use crate::verbs::cluster::left_out::{self, bullets};

pub(super) struct Report<'a> {
    pub namespace: &'a str,
    /// The Namespace in the backup, if this is a copy.
    pub copy_of: Option<&'a str>,
    pub plan: &'a NamespaceRestorePlan,
    pub volumes: &'a [Volume],
    pub objects_only: bool,
}

pub(super) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

impl Report<'_> {
    fn objects(&self, action: Action) -> Vec<String> {
        let changes = self.plan.changes.iter().filter(|change| change.action() == action);
        changes.map(|change| format!("{}/{}", change.kind.to_lowercase(), change.name)).collect()
    }

    fn claims(&self, data: Data) -> impl Iterator<Item = &NamespaceRestoreClaim> {
        self.plan.claims.iter().filter(move |claim| claim.data() == data)
    }

    fn stopped_pods(&self) -> Vec<String> {
        let mut names: Vec<String> = self.plan.stopping_pods.keys().cloned().collect();
        names.sort();
        names
    }

    fn why_no_archive(&self, claim: &NamespaceRestoreClaim) -> String {
        match self.volumes.iter().find(|volume| volume.id.name == claim.archive) {
            Some(volume) => left_out::reason(&volume.end).unwrap_or_else(|| "--objects-only was given".to_owned()),
            None => "the backup has objects only".to_owned(),
        }
    }

    /// What keeps the restore from being complete, each with what to do about it.
    fn gaps(&self) -> Vec<String> {
        let (namespace, mut gaps) = (self.namespace, Vec::new());
        // A copy's claims do not wait for data.
        for claim in self.claims(Data::Lost).filter(|_| self.copy_of.is_none() || !self.objects_only) {
            let (name, why) = (&claim.name, self.why_no_archive(claim));
            if self.copy_of.is_some() {
                gaps.push(format!("claim {namespace}/{name} gets none of the original's data ({why})"));
                continue;
            }
            let next = if claim.volume.is_empty() {
                format!("provide its data in a free PersistentVolume named {}, or delete the claim", claim.archive)
            } else {
                format!(
                    "if its directory was retained on its node, run `trellis cluster restore-cancel` to use that; otherwise \
                     restore a backup that has it, or start empty with `trellis volume abandon {name} -n {namespace}`"
                )
            };
            gaps.push(format!(
                "claim {namespace}/{name} has no data in this restore ({why}), so its Pods wait; {next}"
            ));
        }
        for claim in self.claims(Data::Current).filter(|_| !self.objects_only) {
            let (name, why) = (&claim.name, self.why_no_archive(claim));
            gaps.push(format!(
                "claim {namespace}/{name} keeps its current data ({why}); restore that separately, or pass \
                 --objects-only if no volume needs restoring"
            ));
        }
        gaps.extend(
            self.plan
                .missing
                .iter()
                .map(|object| format!("{object} no longer exists, and the Namespace used it; create it")),
        );
        gaps
    }

    /// Why the restore must not begin, if restored data would meet newer data.
    pub(crate) fn mixed_ages(&self) -> Option<String> {
        let (restored, kept) = (self.claims(Data::Restored).next()?, self.claims(Data::Current).next()?);
        Some(format!(
            "claim {} would go back to the backup while claim {} keeps its current data; use a backup that has both, or \
             pass --allow-partial if they need not agree",
            restored.name, kept.name
        ))
    }

    pub(crate) fn describe(&self) -> String {
        let namespace = self.namespace;
        let volume = |claim: &NamespaceRestoreClaim| {
            let (name, node) = (format!("{namespace}/{}", claim.name), claim.node.clone());
            if claim.volume.is_empty() {
                return left_out::label(&BackupVolume { claim: name, name: "a new volume".into(), node });
            }
            left_out::replaced_label(&BackupVolume { claim: name, name: claim.volume.clone(), node })
        };
        let sections = [
            ("Create", self.objects(Action::Create)),
            ("Replace", self.objects(Action::Replace)),
            ("Delete, because the backup does not have them", self.objects(Action::Delete)),
            ("Replace the data of these claims", self.claims(Data::Restored).map(volume).collect()),
            ("Stop these Pods", self.stopped_pods()),
            ("Cannot restore", self.gaps()),
            ("Warnings", self.plan.warnings.clone()),
        ];
        let mut text = format!("Plan for Namespace {namespace} ({} unchanged):\n", count(self.unchanged(), "object"));
        for (title, lines) in sections.into_iter().filter(|(_, lines)| !lines.is_empty()) {
            text += &format!("{title}:\n{}", bullets(lines));
        }
        text
    }

    fn unchanged(&self) -> usize {
        usize::try_from(self.plan.unchanged_objects).unwrap_or_default()
    }

    pub(crate) fn to_json(&self) -> Value {
        let claim = |claim: &NamespaceRestoreClaim| {
            let data = claim.data().as_str_name().to_lowercase();
            json!({"name": claim.name, "volume": claim.volume, "node": claim.node, "data": data})
        };
        json!({"namespace": self.namespace, "copyOf": self.copy_of, "create": self.objects(Action::Create),
            "replace": self.objects(Action::Replace), "delete": self.objects(Action::Delete),
            "unchanged": self.unchanged(), "claims": self.plan.claims.iter().map(claim).collect::<Vec<_>>(),
            "stoppedPods": self.stopped_pods(), "notRestored": self.gaps(), "warnings": self.plan.warnings,
            "blockers": self.plan.blockers})
    }

    pub(crate) fn consequences(&self, taken: Timestamp) -> String {
        let outcome = match self.copy_of {
            Some(original) => format!("become a running copy of {original} as of {taken}"),
            None => format!("be put back to {taken}"),
        };
        let claims: Vec<&str> = self.claims(Data::Restored).map(|claim| claim.name.as_str()).collect();
        let names = if claims.is_empty() { String::new() } else { escaped(&format!(" ({})", claims.join(", "))) };
        format!(
            "Namespace {} will {outcome}. This replaces {} and the data of {}{names}, deletes {}, and stops {}.",
            self.namespace,
            count(self.objects(Action::Replace).len(), "object"),
            count(claims.len(), "volume"),
            count(self.objects(Action::Delete).len(), "object"),
            count(self.plan.stopping_pods.len(), "Pod"),
        )
    }

    /// The last line of a complete restore.
    pub(crate) fn conclude(&self) -> Result<String, CliError> {
        let (namespace, gaps) = (self.namespace, self.gaps());
        if !gaps.is_empty() {
            let gaps = bullets(gaps);
            return Err(CliError::Local(format!(
                "Namespace {namespace} is only partly restored:\n{}",
                gaps.trim_end()
            )));
        }
        let objects = self.objects(Action::Create).len() + self.objects(Action::Replace).len() + self.unchanged();
        let volumes = self.claims(Data::Restored).count();
        Ok(format!("namespace/{namespace} restored ({}, {})\n", count(objects, "object"), count(volumes, "volume")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_and_current_data_do_not_mix() {
        for (other, is_mixed) in [(Data::Restored, false), (Data::Lost, false), (Data::Current, true)] {
            let claim = |data: Data| NamespaceRestoreClaim { data: data.into(), ..Default::default() };
            let plan = NamespaceRestorePlan { claims: vec![claim(Data::Restored), claim(other)], ..Default::default() };
            let report = Report { namespace: "shop", copy_of: None, plan: &plan, volumes: &[], objects_only: false };
            assert_eq!(report.mixed_ages().is_some(), is_mixed, "{other:?}");
        }
    }

    #[test]
    fn the_plan_says_which_data_is_replaced_for_good() {
        for (volume, node, expected) in [
            ("pv", "n1", "  shop/db (pv on node n1)\n"),
            ("pv", "", "  shop/db (pv): a CSI volume, which has no trash\n"),
            ("", "", "  shop/db (a new volume)\n"),
        ] {
            let (data, name, volume, node) = (Data::Restored.into(), "db".into(), volume.into(), node.into());
            let claims = vec![NamespaceRestoreClaim { data, name, volume, node, ..Default::default() }];
            let plan = NamespaceRestorePlan { claims, ..Default::default() };
            let report = Report { namespace: "shop", copy_of: None, plan: &plan, volumes: &[], objects_only: false };
            assert!(report.describe().ends_with(expected), "{}", report.describe());
        }
    }

    #[test]
    fn a_claim_without_the_backups_data_is_a_failure_unless_that_was_asked_for() {
        for (data, objects_only, is_complete) in [
            (Data::Restored, false, true),
            (Data::Current, false, false),
            (Data::Current, true, true),
            (Data::Lost, false, false),
            (Data::Lost, true, false),
        ] {
            let claim = NamespaceRestoreClaim { data: data.into(), name: "db".into(), ..Default::default() };
            let plan = NamespaceRestorePlan { claims: vec![claim], ..Default::default() };
            let report = Report { namespace: "shop", copy_of: None, plan: &plan, volumes: &[], objects_only };
            assert_eq!(report.conclude().is_ok(), is_complete, "{data:?}");
            assert_eq!(report.describe().contains("Cannot restore:\n  claim shop/db"), !is_complete, "{data:?}");
        }
    }
}
