use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::now_millis;
use trellis_model::Resource;
use trellis_proto::rotation::SNAPSHOT_KEY_FILE;
use trellis_store::{Command, Op, When};

use super::*;
use crate::members::{joined, run, until_voters};
use crate::recovery::{backup, rebuild};

const KEY: RotatedKey = RotatedKey::EncryptionKey;

pub(super) async fn create_secret(admin: &Connection, name: &str) {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"k": name}});
    create(admin, "Secret", &secret).await.unwrap();
}

pub(super) async fn expect_secret(admin: &Connection, name: &str) {
    let read = || get(admin, "", "Secret", "default", name);
    eventually(name, || async { read().await.is_ok() }).await;
    assert_eq!(read().await.unwrap()["data"]["k"], pki::base64(name.as_bytes()));
}

fn key_file(dir: &Path) -> pki::Key {
    pki::Key::from_hex(&std::fs::read_to_string(dir.join("etc/keys/kek")).unwrap()).unwrap()
}

/// Whether a file below `dir` contains the bytes. Files may vanish meanwhile.
fn contains(dir: &Path, needle: &[u8]) -> bool {
    std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path()).any(|path| {
        if path.is_dir() {
            return contains(&path, needle);
        }
        let bytes = std::fs::read(path).unwrap_or_default();
        // A segment is mostly zeros, and these tests write less than this.
        memchr::memmem::find(&bytes[..bytes.len().min(1 << 20)], needle).is_some()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_the_old_encryption_key_opens_stays_on_a_member() {
    let mut bed = Bed::start().await;
    let (admin, dirs) = (bed.admin(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    joined(&bed, dirs[0].path(), "n2").await;
    let second = run(dirs[0].path()).await;
    until_voters(&bed, &[(1, "n1"), (2, "n2")]).await;
    joined(&bed, dirs[1].path(), "n3").await;
    let third = run(dirs[1].path()).await;
    until_voters(&bed, &[(1, "n1"), (2, "n2"), (3, "n3")]).await;
    for name in ["before", "deleted"] {
        create_secret(&admin, name).await;
    }
    let stored = |name| bed.running.as_ref().unwrap().ops.store().get(&key_of(Resource::Secret, "default", name));
    let old_versions = ["before", "deleted"].map(|name| stored(name).unwrap());
    let delete = api::DeleteRequest { key: key("", "Secret", "default", "deleted"), ..Default::default() };
    admin.resources().delete(delete).await.unwrap();
    assert!(contains(&bed.data(), &old_versions[1].object.json), "the search finds it before");

    distribute(&admin, KEY).await;
    third.shutdown().await;
    let is_waiting = |status: &RotationStatus| waits_only_for(status, "n3 (control plane)");
    assert_eq!(advance_until(&admin, KEY, is_waiting).await.unwrap().step(), RotationStep::Switch);
    create_secret(&admin, "during").await;
    bed.stop().await;
    let third = run(dirs[1].path()).await;
    bed.run().await;
    finish(&admin, KEY).await;

    let new_key = key_file(bed.dir.path());
    assert_ne!(new_key.id(), bed.kek.id());
    for dir in [bed.dir.path(), dirs[0].path(), dirs[1].path()] {
        assert_eq!(key_file(dir).id(), new_key.id());
        assert!(!contains(&dir.join("etc"), bed.kek.to_hex().as_bytes()));
        assert!(!contains(&dir.join("data"), new_key.as_bytes()));
        let is_clean = || old_versions.iter().all(|old| !contains(&dir.join("data"), &old.object.json));
        eventually("the old ciphertext is gone", || async { is_clean() }).await;
    }
    let [_, deleted] = old_versions;
    let late = Op::Put { key: deleted.key.clone(), when: When::Absent, object: deleted.object.clone() };
    let outcome = second.consensus.propose(Command::new(now_millis(), vec![late])).await.unwrap();
    assert!(outcome.done().is_none(), "a write with the old key is refused: {outcome:?}");

    bed.stop().await;
    bed.run().await;
    for name in ["before", "during"] {
        expect_secret(&admin, name).await;
    }
    join_token(&admin, false).await;
    backup(&admin).await.unwrap();
    trellis_apiserver::keys::front_proxy::issue_client(&third.ops).unwrap();
    third.ops.auth().token_key_set().await.unwrap();
    for member in [second, third] {
        member.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_any_step_is_restored_after_the_rotation() {
    let mut bed = Bed::start().await;
    let (admin, mut backups) = (bed.admin(), Vec::new());
    create_secret(&admin, "before").await;
    for step in [RotationStep::Distribute, RotationStep::Switch, RotationStep::Reencrypt, RotationStep::Retire] {
        reach(&admin, KEY, step).await;
        let name = step.as_str_name().to_lowercase().replace('_', "-");
        create_secret(&admin, &name).await;
        backups.push((name, backup(&admin).await.unwrap()));
    }
    finish(&admin, KEY).await;
    finish(&admin, KEY).await;
    for (name, (manifest, snapshot)) in backups {
        std::fs::write(bed.dir.path().join("etc").join(SNAPSHOT_KEY_FILE), &manifest.key_encryption_key).unwrap();
        rebuild(&mut bed, Some(&snapshot)).await.unwrap();
        for secret in ["before", &name] {
            expect_secret(&bed.admin(), secret).await;
        }
        create_secret(&bed.admin(), "after").await;
    }
}
