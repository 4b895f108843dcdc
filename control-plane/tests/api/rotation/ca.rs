use trellis_proto::api::recovery_client::RecoveryClient;
use trellis_proto::pki::CertificateAuthority;
use trellis_proto::rotation::SNAPSHOT_KEY_FILE;

use super::*;
use crate::recovery::{backup, rebuild};

const KEY: RotatedKey = RotatedKey::Ca;

/// Takes a rotation to its end, and makes the bed's clients use the new CA.
async fn rotate(bed: &mut Bed) {
    let old = bed.admin();
    let status = reach(&old, KEY, RotationStep::Switch).await;
    let refused = advance_until(&old, KEY, |status| status.step() != RotationStep::Switch).await.unwrap_err();
    assert!(refused.message().contains("would lock you out"), "{refused}");
    let key = pki::request(&Identity::admin()).unwrap();
    let request = api::IssueAdministratorRequest { csr: key.pem };
    let issued = RecoveryClient::new(old.chan()).issue_administrator(request).await.unwrap().into_inner();
    let admin = bed.connect(&Credentials::from_pem(&status.ca_bundle, &issued.certificate, &key.key_pem).unwrap());
    finish(&admin, KEY).await;

    let (manifest, _) = backup(&admin).await.unwrap();
    let sealed = pki::from_base64(&manifest.ca_key_sealed).unwrap();
    let kek = pki::Key::from_hex(&manifest.key_encryption_key).unwrap();
    bed.ca = CertificateAuthority::open(&manifest.ca_certificate, &sealed, &kek).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_ca_rotation_only_new_keys_and_certificates_work() {
    let (mut bed, dir) = (Bed::start().await, tempfile::tempdir().unwrap());
    let admin = bed.admin();
    let worker = join_worker(&bed, &join_token(&admin, false).await, "w1", dir.path()).await.unwrap();
    let (unused_token, trusts_old_ca) = (join_token(&admin, false).await, Rest::anonymous(&bed));
    let stale_agent = bed.connect(&Credentials::load(dir.path(), "agent").unwrap());
    let files = [dir.path().join("agent.key"), dir.path().join("netd.key"), bed.dir.path().join("etc/pki/member.key")];
    let read_keys = || files.each_ref().map(|file| std::fs::read(file).unwrap());
    let old_keys = read_keys();
    let _daemons = worker.each_ref().map(|credentials| Daemon::start(&bed, credentials));
    call_as_agent(&stale_agent).await.unwrap();

    // A renewal must not get the old key a certificate from the new CA.
    let status = reach(&admin, KEY, RotationStep::Switch).await;
    let csr = pki::request_with(&Identity::Agent("w1".into()), std::str::from_utf8(&old_keys[0]).unwrap()).unwrap();
    let renewed = trellis_proto::renewal::ask(&stale_agent, csr).await.unwrap();
    assert!(!pki::is_issued_by(&status.ca_bundle, &pki::first_der(&renewed).unwrap()));
    bed.stop().await;
    bed.run().await;
    let open = Rest::admin(&bed).http2().await;
    rotate(&mut bed).await;

    assert!(old_keys.iter().zip(read_keys()).all(|(old, new)| *old != new));
    assert_eq!(worker[0].ca_pem(), bed.ca.certificate_pem());
    call_as_agent(&bed.connect(&worker[0])).await.unwrap();
    assert_eq!(code(call_as_agent(&stale_agent).await), Code::Unauthenticated);
    eventually("the old administrator's connection is closed", || async { open.is_closed() }).await;
    assert_eq!(trusts_old_ca.get("/version").await.code, 200, "the new CA is cross-signed");
    let published = async || get(&bed.admin(), "", "ConfigMap", "default", "kube-root-ca.crt").await.unwrap();
    eventually("the new CA is published", || async { published().await["data"]["ca.crt"] == bed.ca.certificate_pem() })
        .await;

    let other = tempfile::tempdir().unwrap();
    join_worker(&bed, &unused_token, "w2", other.path()).await.unwrap_err();
    let [joined, _] = join_worker(&bed, &join_token(&bed.admin(), false).await, "w2", other.path()).await.unwrap();
    assert_eq!(joined.ca_pem(), bed.ca.certificate_pem());
}

#[tokio::test(flavor = "multi_thread")]
async fn long_test_restoring_an_earlier_backup_keeps_the_current_keys() {
    let (mut bed, dir) = (Bed::start().await, tempfile::tempdir().unwrap());
    let worker = join_worker(&bed, &join_token(&bed.admin(), false).await, "w1", dir.path()).await.unwrap();
    let daemons = worker.each_ref().map(|credentials| Daemon::start(&bed, credentials));
    encryption::create_secret(&bed.admin(), "kept").await;
    let (manifest, snapshot) = backup(&bed.admin()).await.unwrap();
    let old_admin = credentials(&bed.ca, &Identity::admin());

    rotate(&mut bed).await;
    for key in [RotatedKey::EncryptionKey, RotatedKey::GossipKey, RotatedKey::TokenKey] {
        finish(&bed.admin(), key).await;
    }
    let rotated = daemons.map(|daemon| daemon.keys.borrow().clone());
    let etc = bed.dir.path().join("etc");
    let known = trellis_proto::rotation::known_cas(&etc).unwrap();
    assert!(known.contains(&pki::fingerprint(&manifest.ca_certificate).unwrap()));
    std::fs::write(etc.join(SNAPSHOT_KEY_FILE), &manifest.key_encryption_key).unwrap();
    rebuild(&mut bed, Some(&snapshot)).await.unwrap();

    assert!(!etc.join(SNAPSHOT_KEY_FILE).exists());
    encryption::expect_secret(&bed.admin(), "kept").await;
    assert_eq!(code(get(&bed.connect(&old_admin), "", "Namespace", "", "default").await), Code::Unauthenticated);
    for (credentials, rotated) in worker.iter().zip(rotated) {
        let restored = client(&bed.connect(credentials)).sync(api::SyncKeysRequest::default()).await.unwrap();
        assert_eq!(restored.into_inner(), rotated);
    }
}
