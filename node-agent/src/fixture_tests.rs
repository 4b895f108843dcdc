//! State written by released programs (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::{fs, sync::Arc};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, Pod, Secret};
use serde_json::Value;
use tempfile::TempDir;
use trellis_image::{Auth, ImageStore, Options, sharing};
use trellis_pod_machine::machine::Persisted;
use trellis_proto::client::{Connection, Contexts};
use trellis_test_support::files;

use crate::{
    api::{kept::Kept, services::ServiceCache, tokens::Tokens},
    runtime::{spec::env::RefKind, userns::ranges},
    state::persist,
    volume::store::Store,
};

const LEVEL_2_POD: &str = "bde74cad-8e8e-4133-8425-89c4e45241f3";
const LEVEL_2_VOLUME: &str = "pvc-4184c853-828f-47d8-a30b-43aba4ecea0f";
const LEVEL_3_POD: &str = "c8fb7696-7c40-440d-ac9f-b69c4f5f5db2";
const LEVEL_3_VOLUME: &str = "pvc-2aef460d-8145-447a-995d-1913a6bb8240";
const LEVEL_4_POD: &str = "4f58c8d9-1887-4dc0-8602-c3433f9f479b";
const LEVEL_4_VOLUME: &str = "pvc-57555b8c-42cb-4633-83c4-d8a5edd57dea";
const LEVEL_5_POD: &str = "42297472-a5fe-4071-809f-583250682f03";
const LEVEL_5_VOLUME: &str = "pvc-21225fc0-ded1-49bb-bb1f-33d5179aeb94";
const LEVEL_6_POD: &str = "4b3974e9-48a9-4930-8290-bc7e9794bfc1";
const LEVEL_6_VOLUME: &str = "pvc-be338963-1299-405d-84f9-83363e5ade9d";
const LEVEL_7_POD: &str = "4bc3c2f6-db49-4cc9-b275-90affef4d3d6";
const LEVEL_7_VOLUME: &str = "pvc-e41382be-1014-4dea-951e-f0de1de06ff3";
const LEVEL_8_POD: &str = "9c12ba05-c8f8-4f9c-ad0b-c45b61f7d78c";
const LEVEL_8_VOLUME: &str = "pvc-2310f7f1-8c1f-4afa-9341-43204ab47e99";
const LEVEL_9_POD: &str = "515babc4-3a34-494e-917d-adebf6973bd9";
const LEVEL_9_VOLUME: &str = "pvc-572a910c-9f3f-4e5c-91b0-fc9300f0179b";

/// A copy, because opening the image store writes to it.
fn fixtures(level: u32) -> TempDir {
    files::copy_of(&files::fixture(&format!("level-{level}")))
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
    assert_checkpoint_opens(&fixtures(1), "132bb8a5-0e7f-4f93-b03d-a0f079e5be8f");
    assert_checkpoint_opens(&fixtures(2), LEVEL_2_POD);
    assert_checkpoint_opens(&fixtures(3), LEVEL_3_POD);
    assert_checkpoint_opens(&fixtures(4), LEVEL_4_POD);
    assert_checkpoint_opens(&fixtures(5), LEVEL_5_POD);
    assert_checkpoint_opens(&fixtures(6), LEVEL_6_POD);
    assert_checkpoint_opens(&fixtures(7), LEVEL_7_POD);
    assert_checkpoint_opens(&fixtures(8), LEVEL_8_POD);
    assert_checkpoint_opens(&fixtures(9), LEVEL_9_POD);
}

fn assert_checkpoint_opens(dir: &TempDir, uid: &str) {
    let data = dir.path().join("node-agent");
    assert_eq!(persist::known_uids(&data), [uid]);
    let files = persist::PodDir::new(&data, uid);
    let pod: Pod = persist::read_json(&files.object()).unwrap();
    assert_eq!(pod.spec.unwrap().containers[0].image.as_deref(), Some("trellis.local/fixture:1"));
    let state: Persisted = persist::read_json(&files.state()).unwrap();
    assert!(state.fits(uid));
    let released: Value = persist::read_json(&files.state()).unwrap();
    assert!(released["containers"][0]["id"].is_string());
    assert_contains(&serde_json::to_value(&state).unwrap(), &released);
}

#[test]
fn a_released_config_map_and_encrypted_secret_open() {
    for dir in [1, 2, 3, 4, 5, 6, 7, 8, 9].map(fixtures) {
        let cache = Kept::open(&dir.path().join("node-agent"), &dir.path().join("etc"));
        let settings: ConfigMap = cache.load(&(RefKind::ConfigMap, "shop".into(), "settings".into())).unwrap().unwrap();
        assert_eq!(settings.data.unwrap()["color"], "blue");
        let login: Secret = cache.load(&(RefKind::Secret, "shop".into(), "login".into())).unwrap().unwrap();
        assert_eq!(login.data.unwrap()["password"].0, b"in-the-snapshot");
    }
}

#[test]
fn a_released_image_store_opens() {
    for dir in [1, 2, 3, 4, 5, 6, 7, 8, 9].map(fixtures) {
        let store = ImageStore::open(&dir.path().join("node-agent/images"), Options::default()).unwrap();
        let image = store.get("trellis.local/fixture:1").unwrap().unwrap();
        assert!(image.imported);
        assert_eq!(image.config.config().as_ref().unwrap().env().as_deref(), Some(&["FROM_IMAGE=yes".to_owned()][..]));
        assert_eq!(fs::read_to_string(image.layers[0].join("greeting")).unwrap(), "from the image\n");
    }
}

#[test]
fn a_released_spare_copy_of_a_private_image_needs_its_password() {
    assert_spare_copy_opens(5, "10.96.181.107:5000/private:1");
    assert_spare_copy_opens(6, "10.96.200.51:5000/private:1");
    assert_spare_copy_opens(7, "10.96.210.199:5000/private:1");
    assert_spare_copy_opens(8, "10.96.10.206:5000/private:1");
    assert_spare_copy_opens(9, "10.96.180.173:5000/private:1");
}

fn assert_spare_copy_opens(level: u32, name: &str) {
    let dir = fixtures(level);
    let store = ImageStore::open(&dir.path().join("node-agent/images"), Options::default()).unwrap();
    let image = store.get(name).unwrap().unwrap();
    assert_eq!(store.spare_only().contains(&image.id), level >= 6);
    assert_eq!(fs::read_to_string(image.layers[0].join("greeting")).unwrap(), "from the private image\n");
    for (password, is_permitted) in [("s3same-open", true), ("wrong", false)] {
        let grant = sharing::grant(name, &Auth::Basic { user: "puller".into(), password: password.into() }).unwrap();
        assert_eq!(store.permits(&image.id, &[grant]), is_permitted);
    }
}

#[test]
fn a_released_pod_keeps_its_id_range() {
    let dir = tempfile::tempdir().unwrap();
    let (pod, released) = (dir.path().join("pod"), files::fixture("level-6/id-range"));
    fs::create_dir(&pod).unwrap();
    fs::copy(&released, pod.join("id-range")).unwrap();
    let range = ranges::allocate(&pod, dir.path()).unwrap();
    assert_eq!(range.first().to_string(), fs::read_to_string(released).unwrap());
}

/// Leads to a socket that does not exist.
fn no_control_plane(dir: &TempDir) -> Connection {
    trellis_proto::tls::install_crypto();
    let mut context =
        Contexts::load(&dir.path().join("etc/contexts.json")).unwrap().contexts.remove("fixtures").unwrap();
    context.endpoints = vec![format!("unix://{}/absent.sock", dir.path().display())];
    let credentials = trellis_proto::tls::Credentials::from_pem(&context.ca, &context.certificate, &context.key);
    Connection::new(context.endpoints, trellis_proto::tls::ClientTls::to_member(&credentials.unwrap()).unwrap())
}

#[tokio::test]
async fn released_tokens_and_services_are_used_without_a_control_plane() {
    assert_caches_open(fixtures(2), LEVEL_2_POD, "tcp://10.96.80.168:8080").await;
    assert_caches_open(fixtures(3), LEVEL_3_POD, "tcp://10.96.56.16:8080").await;
    assert_caches_open(fixtures(4), LEVEL_4_POD, "tcp://10.96.114.109:8080").await;
    assert_caches_open(fixtures(5), LEVEL_5_POD, "tcp://10.96.247.142:8080").await;
    assert_caches_open(fixtures(6), LEVEL_6_POD, "tcp://10.96.76.181:8080").await;
    assert_caches_open(fixtures(7), LEVEL_7_POD, "tcp://10.96.217.159:8080").await;
    assert_caches_open(fixtures(8), LEVEL_8_POD, "tcp://10.96.201.234:8080").await;
    assert_caches_open(fixtures(9), LEVEL_9_POD, "tcp://10.96.170.130:8080").await;
}

async fn assert_caches_open(dir: TempDir, uid: &str, web_port: &str) {
    let data = dir.path().join("node-agent");
    let pod: Pod = persist::read_json(&persist::PodDir::new(&data, uid).object()).unwrap();
    let cache = Arc::new(Kept::open(&data, &dir.path().join("etc")));
    let tokens = Tokens::cached(no_control_plane(&dir), cache, Arc::new(pod)).await.secret().data.unwrap();
    assert_eq!(tokens.len(), 1);
    assert!(tokens.values().all(|token| token.0.starts_with(b"eyJ")));

    let services = ServiceCache::start(no_control_plane(&dir), &data);
    let (dns, variables) = services.read(|known| (known.dns_address(), known.variables("shop", true).unwrap())).await;
    assert_eq!(dns.unwrap().to_string(), "10.96.0.10");
    assert!(variables.contains(&("WEB_PORT".to_owned(), web_port.to_owned())), "{variables:?}");
}

#[test]
fn a_released_volume_is_found_with_its_data() {
    assert_volume_opens(&fixtures(2), LEVEL_2_POD, LEVEL_2_VOLUME);
    assert_volume_opens(&fixtures(3), LEVEL_3_POD, LEVEL_3_VOLUME);
    assert_volume_opens(&fixtures(4), LEVEL_4_POD, LEVEL_4_VOLUME);
    assert_volume_opens(&fixtures(5), LEVEL_5_POD, LEVEL_5_VOLUME);
    assert_volume_opens(&fixtures(6), LEVEL_6_POD, LEVEL_6_VOLUME);
    assert_volume_opens(&fixtures(7), LEVEL_7_POD, LEVEL_7_VOLUME);
    assert_volume_opens(&fixtures(8), LEVEL_8_POD, LEVEL_8_VOLUME);
    assert_volume_opens(&fixtures(9), LEVEL_9_POD, LEVEL_9_VOLUME);
}

fn assert_volume_opens(dir: &TempDir, uid: &str, name: &str) {
    let data = dir.path().join("node-agent");
    let link = fs::read_link(data.join("pods").join(uid).join("volumes/data")).unwrap();
    let annotations = serde_json::json!({"pv.kubernetes.io/provisioned-by": "trellis.dev/local",
        "volume.kubernetes.io/selected-node": "n3"});
    let volume = serde_json::json!({"metadata": {"name": name, "annotations": annotations},
        "spec": {"local": {"path": link}}, "status": {"reason": "DirectoryCreated"}});
    let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
    let directory = Store::new(&data).locate(&volume).unwrap().open().unwrap();
    assert_eq!(fs::read_to_string(directory.join("note")).unwrap(), "from the Pod\n");
}
