//! Properties that every registered kind must have.
#![allow(clippy::unwrap_used, missing_docs)]

use serde_json::json;

use super::*;

fn minimal(kind: Resource) -> AnyObject {
    let value = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "x"}});
    assert_eq!(AnyObject::kind_of_value(&value).unwrap(), kind);
    AnyObject::from_value(kind, &value).unwrap().0
}

#[test]
fn every_kind_is_found_by_each_of_its_names() {
    for kind in Resource::ALL {
        assert_eq!(Resource::from_group_kind(kind.group(), kind.name()).unwrap(), kind);
        let versioned = format!("{}.{}.{}", kind.plural(), kind.version(), kind.group());
        let names = [kind.plural().to_owned(), kind.qualified_plural(), kind.qualified_singular(), versioned];
        for name in names.iter().map(String::as_str).chain(kind.short_names().iter().copied()) {
            assert_eq!(Resource::from_resource_name(name), Some(kind), "{name}");
        }
    }
    assert_eq!(Resource::from_resource_name("pods.apps"), None);
}

#[test]
fn a_kind_in_a_removed_version_names_the_served_one() {
    let error = Resource::from_api_version_kind("extensions/v1beta1", "Deployment").unwrap_err();
    assert!(error.to_string().ends_with("Trellis serves Deployment (apps/v1)"), "{error}");
}

#[test]
fn every_kind_round_trips_and_defaults_idempotently() {
    for kind in Resource::ALL {
        let mut object = minimal(kind);
        assert_eq!(object.kind(), kind);
        object.set_defaults();
        assert_eq!(AnyObject::decode(kind, &object.encode()).unwrap(), object);
        let once = object.clone();
        object.set_defaults();
        assert_eq!(object, once, "{kind}");
        assert!(!object.spec_changed(&once), "{kind}");
    }
}

#[test]
fn every_row_matches_its_columns_and_every_field_is_declared() {
    for kind in Resource::ALL {
        let object = minimal(kind);
        assert_eq!(object.row(Timestamp::UNIX_EPOCH).len(), kind.info().columns.len(), "{kind}");
        let declared: Vec<&str> = kind.selectable_fields().collect();
        let returned = object.fields().into_iter().map(|(name, _)| name);
        for name in returned.chain(kind.info().indexed_fields.iter().copied()) {
            assert!(declared.contains(&name), "{kind} {name}");
        }
    }
}

#[test]
fn exactly_the_kinds_with_a_status_subresource_copy_their_status() {
    for kind in Resource::ALL {
        let mut value = minimal(kind).to_value();
        value["status"] = json!({});
        let with_status = AnyObject::from_value(kind, &value).unwrap().0;
        let copied = minimal(kind).with_status_of(&with_status).to_value();
        assert_eq!(copied.get("status").is_some(), kind.has(Subresource::Status), "{kind}");
    }
}

#[test]
fn only_the_released_kinds_are_served_at_feature_level_1() {
    let first: Vec<Resource> = Resource::ALL.into_iter().filter(|r| r.info().feature_level == 1).collect();
    let mut released = crate::Kind::ALL.map(Resource::from);
    released.sort();
    assert_eq!(first, released);
}
