//! StatefulSet.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume};
use serde_json::Value;

use crate::defaults;
use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Strategy, Subresource};
use crate::validate::common::name_or_empty;
use crate::validate::workload::{amount, is_zero, workload_template};
use crate::validate::{complain, meta, not_negative, one_of, shown};
use crate::{names, semantically_equal, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("READY"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
];

/// Pods carry the name, a dash and a hash of up to ten characters in a label value.
const MAX_NAME_BYTES: usize = names::LABEL_MAX_BYTES - 11;

impl Strategy for StatefulSet {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["sts"],
        name_rule: NameRule::Label,
        subresources: &[Subresource::Status, Subresource::Scale],
        ..ResourceInfo::workload(2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.replicas.get_or_insert(1);
        spec.revision_history_limit.get_or_insert(10);
        defaults::text(&mut spec.pod_management_policy, "OrderedReady");
        let strategy = spec.update_strategy.get_or_insert_default();
        if defaults::text(&mut strategy.type_, "RollingUpdate") {
            strategy.rolling_update.get_or_insert_default();
        }
        if let (Some("RollingUpdate"), Some(rolling)) = (strategy.type_.as_deref(), &mut strategy.rolling_update) {
            rolling.partition.get_or_insert(0);
        }
        let retention = spec.persistent_volume_claim_retention_policy.get_or_insert_default();
        defaults::text(&mut retention.when_deleted, "Retain");
        defaults::text(&mut retention.when_scaled, "Retain");
        for claim in spec.volume_claim_templates.iter_mut().flatten() {
            defaults::claim_spec(claim.spec.get_or_insert_default());
            defaults::text(&mut claim.status.get_or_insert_default().phase, "Pending");
        }
        defaults::pod::template(&mut spec.template);
    }

    fn prepare_create(&mut self) {
        self.status = Some(StatefulSetStatus { available_replicas: Some(0), ..StatefulSetStatus::default() });
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        if name.len() > MAX_NAME_BYTES {
            let why = format!("must be no more than {MAX_NAME_BYTES} characters, to fit in its Pods' revision label");
            out.push(FieldError::invalid(&Path::new("metadata.name"), name, &why));
        }
        let path = Path::new("spec");
        let s = &self.spec;
        if let Some(policy) = s.pod_management_policy.as_deref().filter(|p| !matches!(*p, "OrderedReady" | "Parallel"))
        {
            let why = "must be 'OrderedReady' or 'Parallel'";
            out.push(FieldError::invalid(&path.child("podManagementPolicy"), policy, why));
        }
        if let Some(strategy) = &s.update_strategy {
            validate_strategy(strategy, &path.child("updateStrategy"), out);
        }
        if let Some(retention) = &s.persistent_volume_claim_retention_policy {
            let path = path.child("persistentVolumeClaimRetentionPolicy");
            one_of(out, &path.child("whenDeleted"), retention.when_deleted.as_deref(), &["Retain", "Delete"]);
            one_of(out, &path.child("whenScaled"), retention.when_scaled.as_deref(), &["Retain", "Delete"]);
        }
        not_negative(out, &path.child("replicas"), s.replicas.map(i64::from));
        not_negative(out, &path.child("minReadySeconds"), s.min_ready_seconds.map(i64::from));
        not_negative(out, &path.child("ordinals.start"), s.ordinals.as_ref().and_then(|o| o.start).map(i64::from));
        name_or_empty(out, &path.child("serviceName"), s.service_name.as_deref(), names::check_dns1123_label);
        let claims = s.volume_claim_templates.as_deref().unwrap_or_default();
        let volumes = validate_claims(claims, &path.child("volumeClaimTemplates"), out);
        workload_template(&s.selector, &with_claim_volumes(&s.template, &volumes), "statefulset", &path, out);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let immutable = |s: &StatefulSetSpec| StatefulSetSpec {
            selector: s.selector.clone(),
            service_name: s.service_name.clone(),
            pod_management_policy: s.pod_management_policy.clone(),
            volume_claim_templates: s.volume_claim_templates.clone(),
            ..StatefulSetSpec::default()
        };
        if !semantically_equal(&immutable(&old.spec), &immutable(&self.spec)) {
            out.push(FieldError::forbidden(
                &Path::new("spec"),
                "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                 'minReadySeconds' are forbidden",
            ));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        if manifest["spec"]["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
            out.push("spec.revisionHistoryLimit: a negative value keeps every revision".to_owned());
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = &self.spec;
        let ready = self.status.as_ref().and_then(|s| s.ready_replicas).unwrap_or(0);
        let [containers, images] = table::containers(Some(&spec.template));
        vec![
            table::name(&self.metadata),
            format!("{ready}/{}", spec.replicas.unwrap_or(1)),
            table::age_of(&self.metadata, now),
            containers,
            images,
        ]
    }
}

fn validate_strategy(strategy: &StatefulSetUpdateStrategy, path: &Path, out: &mut Vec<FieldError>) {
    let at = path.child("rollingUpdate");
    match (strategy.type_.as_deref(), &strategy.rolling_update) {
        (Some("RollingUpdate" | "OnDelete"), None) => {}
        (Some("OnDelete"), Some(rolling)) => {
            out.push(FieldError::invalid(&at, shown(rolling), "only allowed for updateStrategy 'RollingUpdate'"));
        }
        (Some("RollingUpdate"), Some(rolling)) => {
            not_negative(out, &at.child("partition"), rolling.partition.map(i64::from));
            if let Some(unavailable) = &rolling.max_unavailable {
                amount(unavailable, &at.child("maxUnavailable"), true, out);
                if is_zero(unavailable) {
                    out.push(FieldError::invalid(&at.child("maxUnavailable"), shown(unavailable), "cannot be 0"));
                }
            }
        }
        _ => out.push(FieldError::invalid(path, shown(strategy), "must be 'RollingUpdate' or 'OnDelete'")),
    }
}

/// Returns the valid template names, which are also volume names.
fn validate_claims<'a>(
    claims: &'a [PersistentVolumeClaim],
    path: &Path,
    out: &mut Vec<FieldError>,
) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    for (i, claim) in claims.iter().enumerate() {
        let (name, at) = (claim.metadata.name.as_deref().unwrap_or_default(), path.index(i).child("metadata"));
        let problems = names::check_dns1123_label(name);
        if name.is_empty() {
            out.push(FieldError::required(&at.child("name"), ""));
        } else if !problems.is_empty() {
            complain(out, &at.child("name"), name, problems);
        } else if !seen.insert(name) {
            out.push(FieldError::duplicate(&at.child("name"), name));
        }
        meta::labels(claim.metadata.labels.as_ref(), &at.child("labels"), out);
        meta::annotations(claim.metadata.annotations.as_ref(), &at.child("annotations"), out);
        if let Some(spec) = &claim.spec {
            crate::validate::claim::claim_spec(spec, &path.index(i).child("spec"), out);
        }
    }
    seen
}

/// The template as its Pods will be: a claim replaces the volume of its name. Other volumes keep their indexes.
fn with_claim_volumes(template: &PodTemplateSpec, claims: &BTreeSet<&str>) -> PodTemplateSpec {
    let mut template = template.clone();
    let Some(spec) = &mut template.spec else { return template };
    let volumes = spec.volumes.get_or_insert_default();
    for name in claims {
        let source = PersistentVolumeClaimVolumeSource { claim_name: (*name).to_owned(), read_only: None };
        let volume = Volume { name: (*name).to_owned(), persistent_volume_claim: Some(source), ..Volume::default() };
        match volumes.iter_mut().find(|v| v.name == *name) {
            Some(replaced) => *replaced = volume,
            None => volumes.push(volume),
        }
    }
    template
}
