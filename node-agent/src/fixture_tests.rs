//! State written by the release at feature level 1 (see `fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::{fs, path::Path, process::Command};

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::Value;
use tempfile::TempDir;
use trellis_image::{ImageStore, Options};

use crate::{
    api::kept::Kept,
    pod::{machine::Persisted, persist},
    runtime::spec::env::RefKind,
};

/// A copy, because opening the image store writes to it.
fn fixtures() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/level-1");
    assert!(Command::new("cp").arg("-rT").arg(source).arg(dir.path()).status().unwrap().success());
    dir
}

/// Asserts that `new` has every field of `old` with the same value.
fn assert_contains(new: &Value, old: &Value) {
    match old {
        Value::Object(fields) => fields.iter().for_each(|(name, old)| assert_contains(&new[name], old)),
        Value::Array(items) if !items.is_empty() => {
            items.iter().enumerate().for_each(|(i, old)| assert_contains(&new[i], old));
        }
        _ => assert_eq!(new, old),
    }
}

#[test]
fn a_released_pod_checkpoint_opens() {
    let dir = fixtures();
    let data = dir.path().join("node-agent");
    let uid = "132bb8a5-0e7f-4f93-b03d-a0f079e5be8f";
    assert_eq!(persist::known_uids(&data), [uid]);
    let files = persist::PodDir::new(&data, uid);
    let pod: Pod = persist::read_json(&files.object()).unwrap();
    assert_eq!(pod.spec.unwrap().containers[0].image.as_deref(), Some("trellis.local/fixture:1"));
    let state: Persisted = persist::read_json(&files.state()).unwrap();
    assert!(state.fits(uid));
    let released: Value = persist::read_json(&files.state()).unwrap();
    assert_eq!(released["containers"][0]["id"], "web.0.0c09f8c8");
    assert_contains(&serde_json::to_value(&state).unwrap(), &released);
}

#[test]
fn a_released_config_map_and_encrypted_secret_open() {
    let dir = fixtures();
    let cache = Kept::open(&dir.path().join("node-agent"), &dir.path().join("etc"));
    let settings: ConfigMap = cache.load(&(RefKind::ConfigMap, "shop".into(), "settings".into())).unwrap().unwrap();
    assert_eq!(settings.data.unwrap()["color"], "blue");
    let login: Secret = cache.load(&(RefKind::Secret, "shop".into(), "login".into())).unwrap().unwrap();
    assert_eq!(login.data.unwrap()["password"].0, b"in-the-snapshot");
}

#[test]
fn a_released_image_store_opens() {
    let dir = fixtures();
    let store = ImageStore::open(&dir.path().join("node-agent/images"), Options::default()).unwrap();
    let image = store.get("trellis.local/fixture:1").unwrap().unwrap();
    assert!(image.imported);
    assert_eq!(image.config.config().as_ref().unwrap().env().as_deref(), Some(&["FROM_IMAGE=yes".to_owned()][..]));
    assert_eq!(fs::read_to_string(image.layers[0].join("greeting")).unwrap(), "from the image\n");
}
