#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;
use crate::AnyObject;
use crate::resource::Strategy;

fn manifest(source: &Value, reference: &Value) -> PersistentVolumeClaim {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeMode": "Filesystem",
        "dataSource": source, "dataSourceRef": reference,
    });
    let metadata = json!({"name": "copy", "namespace": "shop", "resourceVersion": "1"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn created(source: &Value, reference: &Value) -> PersistentVolumeClaim {
    let mut claim = manifest(source, reference);
    claim.prepare_create();
    claim
}

fn problems(claim: &PersistentVolumeClaim) -> Vec<String> {
    let mut out = Vec::new();
    claim.validate(&mut out);
    out.iter().map(ToString::to_string).collect()
}

fn can_replace(old: &PersistentVolumeClaim, mut new: PersistentVolumeClaim) -> bool {
    new.prepare_update(old);
    AnyObject::from(new).validate_update(&old.clone().into()).is_empty()
}

fn claim(name: &str) -> Value {
    json!({"kind": CLAIM_KIND, "name": name})
}

const UNSET: &Value = &Value::Null;

#[test]
fn each_field_is_filled_in_from_the_other() {
    let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    for source in [claim("a"), snapshot] {
        assert_eq!(created(&source, UNSET).spec, manifest(&source, &source).spec);
        assert_eq!(created(UNSET, &source).spec, manifest(&source, &source).spec);
    }
    let seed = json!({"apiGroup": "example.com", "kind": "Seed", "name": "x"});
    assert_eq!(created(UNSET, &seed).spec, manifest(&seed, &seed).spec);
    assert_eq!(source_claim(&created(UNSET, &claim("a"))), Ok(Some("a".to_owned())));
    assert_eq!(source_claim(&created(UNSET, UNSET)), Ok(None));
}

#[test]
fn an_unsupported_source_is_accepted_and_kept() {
    let secret = created(&json!({"kind": "Secret", "name": "x"}), UNSET);
    let foreign = created(UNSET, &json!({"kind": CLAIM_KIND, "name": "a", "namespace": "bank"}));
    assert!(problems(&secret).is_empty() && problems(&foreign).is_empty());
    assert_eq!(source_claim(&secret), Err(UnsupportedSource::Kind("Secret".to_owned())));
    assert_eq!(source_claim(&foreign), Err(UnsupportedSource::Namespace("bank".to_owned())));
    assert_eq!(source_claim(&manifest(&claim("a"), &claim("b"))), Err(UnsupportedSource::Ambiguous));
}

#[test]
fn invalid_sources_are_refused() {
    for (source, reference, expected) in [
        (claim("a"), claim("b"), "must match dataSourceRef"),
        (claim(""), Value::Null, "spec.dataSource.name"),
        (Value::Null, json!({"kind": "Secret", "name": "x"}), "must be 'PersistentVolumeClaim'"),
        (Value::Null, json!({"apiGroup": "A_B", "kind": "Seed", "name": "x"}), "spec.dataSourceRef.apiGroup"),
        (claim("a"), json!({"kind": CLAIM_KIND, "name": "a", "namespace": "bank"}), "dataSourceRef.namespace"),
    ] {
        let found = problems(&created(&source, &reference));
        assert!(found.iter().any(|problem| problem.contains(expected)), "{expected}: {found:?}");
    }
}

#[test]
fn an_update_may_spell_the_source_differently_but_not_change_it() {
    let a = claim("a");
    let spellings = [manifest(&a, UNSET), manifest(UNSET, &a), manifest(&a, &a)];
    for stored in &spellings {
        assert!(spellings.iter().all(|new| can_replace(stored, new.clone())));
        assert!(!can_replace(stored, manifest(&claim("b"), UNSET)));
        assert!(!can_replace(stored, manifest(UNSET, UNSET)));
    }
    for invalid in [manifest(&a, &claim("b")), manifest(&claim(""), UNSET)] {
        assert!(can_replace(&invalid, invalid.clone()));
    }
}
