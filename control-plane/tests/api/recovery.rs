//! Backups, rebuilding a member, damaged files, and revocation.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use trellis_control_plane::config::Settings;
use trellis_control_plane::run::start;
use trellis_proto::api::{self, recovery_client::RecoveryClient};
use trellis_proto::client::{Chan, Connection};
use trellis_proto::file;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, KeyAnd};
use trellis_proto::recovery::{Manifest, REPORT_FILE, REQUEST_FILE, Rebuilt, Report, Request, SNAPSHOT_FILE, Source};
use trellis_proto::tls::Credentials;
use trellis_store::raft::disk::RealDisk;
use trellis_store::raft::{Tuning, offline};

use crate::bed::*;
use crate::rest_client::Rest;

const LIMIT: Duration = Duration::from_secs(30);

fn recovery(client: &Connection) -> RecoveryClient<Chan> {
    RecoveryClient::new(client.chan())
}

pub async fn backup(client: &Connection) -> Result<(Manifest, Vec<u8>), Status> {
    let mut chunks = recovery(client).backup(api::BackupRequest::default()).await?.into_inner();
    let manifest = serde_json::from_slice(&chunks.message().await?.unwrap().manifest).unwrap();
    let mut snapshot = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        snapshot.extend(chunk.data);
    }
    Ok((manifest, snapshot))
}

fn submit(bed: &Bed, snapshot: Option<&[u8]>) {
    let etc = bed.dir.path().join("etc");
    if let Some(bytes) = snapshot {
        fs::write(etc.join(SNAPSHOT_FILE), bytes).unwrap();
    }
    let source = if snapshot.is_some() { Source::Backup } else { Source::LocalData };
    let request = Request { version: 1, id: "test".into(), source, machine_keys: vec![], administrator_key: None };
    file::write(&etc.join(REQUEST_FILE), &request).unwrap();
}

/// Does what the CLI and the service manager do.
pub async fn rebuild(bed: &mut Bed, snapshot: Option<&[u8]>) -> Result<Rebuilt, String> {
    submit(bed, snapshot);
    timeout(LIMIT, bed.running.as_ref().unwrap().restart_needed()).await.unwrap();
    bed.stop().await;
    bed.run().await;
    assert!(!bed.dir.path().join("etc").join(SNAPSHOT_FILE).exists());
    file::read::<Report>(&bed.dir.path().join("etc").join(REPORT_FILE), 1).unwrap().unwrap().result
}

fn revision(object: &serde_json::Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

fn watch_from(from_revision: u64) -> api::WatchRequest {
    api::WatchRequest { key: key("", "ConfigMap", "", ""), from_revision, ..api::WatchRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_makes_or_schedules_backups() {
    let bed = Bed::start().await;
    let attempt = async |client: Connection| {
        let request = api::CreateBackupRequest { volumes: true, ..Default::default() };
        let made = api::backups_client::BackupsClient::new(client.chan()).create(request).await;
        let changes = vec![api::SettingChange { name: "backup-directory".into(), value: Some("/mnt/x".into()) }];
        let mut settings = api::cluster_settings_client::ClusterSettingsClient::new(client.chan());
        let scheduled = settings.update(api::UpdateSettingsRequest { changes }).await;
        [made.err(), scheduled.err()].map(|refusal| refusal.map(|status| status.code()))
    };
    for other in [Identity::Member("n1".into()), Identity::Agent("n1".into()), Identity::Netd("n1".into())] {
        assert_eq!(attempt(bed.client(&other)).await, [Some(Code::PermissionDenied); 2], "{other}");
    }
    assert_eq!(attempt(bed.admin()).await, [None, None]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_stores_the_copy_of_a_backup() {
    let bed = Bed::start().await;
    let attempt = async |client: Connection| {
        let mut copies = api::backup_copies_client::BackupCopiesClient::new(client.chan());
        code(copies.store(tokio_stream::iter([api::BackupCopyPart::default()])).await.map(drop))
    };
    for other in [bed.admin(), bed.client(&Identity::Agent("n1".into())), bed.client(&Identity::Netd("n1".into()))] {
        assert_eq!(attempt(other).await, Code::PermissionDenied);
    }
    assert_eq!(attempt(bed.client(&Identity::Member("n1".into()))).await, Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_brings_objects_back_and_never_reuses_a_revision() {
    let mut bed = Bed::start().await;
    for other in [Identity::Member("n1".into()), Identity::Agent("n1".into()), Identity::Netd("n1".into())] {
        assert_eq!(code(backup(&bed.client(&other)).await.map(drop)), Code::PermissionDenied, "{other}");
    }
    let kept = create(&bed.admin(), "ConfigMap", &config("kept")).await.unwrap();
    create(&bed.admin(), "ConfigMap", &config("deleted-before")).await.unwrap();
    let delete = api::DeleteRequest { key: key("", "ConfigMap", "default", "deleted-before"), ..Default::default() };
    bed.admin().resources().delete(delete).await.unwrap();
    let (manifest, snapshot) = backup(&bed.admin()).await.unwrap();
    assert_eq!(manifest.key_encryption_key, *bed.kek.to_hex());
    assert!(!snapshot.windows(14).any(|window| window == b"deleted-before"), "the history is left out");
    let mut seen = revision(&create(&bed.admin(), "ConfigMap", &config("later")).await.unwrap());

    let refused = rebuild(&mut bed, Some(&snapshot[..snapshot.len() - 1])).await.unwrap_err();
    assert!(refused.contains("cannot read the backup's snapshot"), "{refused}");
    get(&bed.admin(), "", "ConfigMap", "default", "later").await.unwrap();

    let mut member_id = 1;
    for (source, has_later) in [(None, true), (Some(&snapshot[..]), false), (Some(&snapshot[..]), false)] {
        let rebuilt = rebuild(&mut bed, source).await.unwrap();
        assert!(rebuilt.member_id >= member_id && rebuilt.member_id > 1, "{rebuilt:?}");
        assert!(Path::new(&rebuilt.previous_data.unwrap()).join("raft/log").is_dir());
        member_id = rebuilt.member_id;
        let admin = bed.admin();
        let now = get(&admin, "", "ConfigMap", "default", "kept").await.unwrap();
        assert_eq!(now["metadata"]["uid"], kept["metadata"]["uid"]);
        assert!(revision(&now) > seen);
        assert_eq!(get(&admin, "", "ConfigMap", "default", "later").await.is_ok(), has_later);
        assert_eq!(code(admin.resources().watch(watch_from(seen)).await.map(drop)), Code::OutOfRange);
        seen = revision(&create(&admin, "ConfigMap", &config("newest")).await.unwrap());
    }
    bed.stop().await;
    bed.run().await;
    get(&bed.admin(), "", "ConfigMap", "default", "newest").await.unwrap();
}

fn only_snapshot(raft: &Path) -> PathBuf {
    fs::read_dir(raft.join("snapshots")).unwrap().next().unwrap().unwrap().path()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_leaves_damaged_files_alone_until_a_backup_is_restored() {
    let mut bed = Bed::start().await;
    create(&bed.admin(), "ConfigMap", &config("kept")).await.unwrap();
    let (_, backed_up) = backup(&bed.admin()).await.unwrap();
    // This leaves a snapshot and a purged log.
    rebuild(&mut bed, None).await.unwrap();
    bed.stop().await;
    let raft = bed.data().join("raft");
    let path = only_snapshot(&raft);
    let good = fs::read(&path).unwrap();
    let flipped = |at: usize| [&good[..at], &[good[at] ^ 0x40], &good[at + 1..]].concat();
    let cases = [
        (None, "is missing", true),
        (Some(flipped(7)), "format byte is damaged", true),
        (Some(b"TRLSNAP\x02another layout".to_vec()), "this program reads 1", false),
        (Some(Vec::new()), "truncated", true),
        (Some(good[..good.len() - 3].to_vec()), "truncated", true),
        (Some(flipped(20)), "damaged", true),
        (Some(flipped(good.len() - 1)), "checksum does not match", true),
    ];
    for (content, text, is_damage) in cases {
        content.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        let error = offline::read(std::sync::Arc::new(RealDisk), &raft, &Tuning::default()).await.unwrap_err();
        assert!(error.to_string().contains(text) && !error.to_string().contains('{'), "{text}: {error}");
        assert_eq!(error.kind() == std::io::ErrorKind::InvalidData, is_damage, "{error}");
    }
    let mut starting = Box::pin(start(Settings::load(&args(bed.dir.path())).unwrap(), CancellationToken::new()));
    assert!(timeout(Duration::from_millis(700), &mut starting).await.is_err(), "it waits");
    assert!(path.exists());
    submit(&bed, Some(&backed_up));
    bed.running = Some(timeout(LIMIT, starting).await.unwrap().unwrap());
    eventually("it serves", || async { get(&bed.admin(), "", "ConfigMap", "default", "kept").await.is_ok() }).await;
}

fn connect(bed: &Bed, holder: &KeyAnd) -> Connection {
    bed.connect(&Credentials::from_pem(bed.ca.certificate_pem(), &holder.pem, &holder.key_pem).unwrap())
}

async fn issue(by: &Connection, name: &str) -> Result<KeyAnd, Status> {
    let asked = pki::request(&Identity::Admin(name.into())).unwrap();
    let reply = recovery(by).issue_administrator(api::IssueAdministratorRequest { csr: asked.pem.clone() }).await?;
    Ok(KeyAnd { pem: reply.into_inner().certificate, ..asked })
}

/// `RenewCertificate` for a new key, as `cluster context` calls it.
async fn renew(by: &Connection) -> KeyAnd {
    let asked = pki::request(&Identity::admin()).unwrap();
    let reply = by.cluster().renew_certificate(api::RenewCertificateRequest { csr: asked.pem.clone() }).await;
    KeyAnd { pem: reply.unwrap().into_inner().certificate, ..asked }
}

async fn revoke(by: &Connection, name: &str) -> Result<(), Status> {
    recovery(by)
        .revoke_administrator(api::RevokeAdministratorRequest { name: name.into(), force: false })
        .await
        .map(drop)
}

async fn read(client: &Connection) -> Result<(), Status> {
    get(client, "", "Namespace", "", "default").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_is_refused_on_new_and_open_connections() {
    let bed = Bed::start().await;
    let lost = bed.ca.issue(&Identity::admin()).unwrap();
    let grpc = connect(&bed, &lost);
    let rest = Rest::new(&bed.member.api_address, bed.ca.certificate_pem(), Some((&lost.pem, &lost.key_pem)));
    let renewed = renew(&grpc).await;
    let mut grpc_watch = grpc.resources().watch(watch_from(0)).await.unwrap().into_inner();
    let rest_watch = rest.start("GET", "/api/v1/configmaps?watch=true", "", Default::default()).await;
    assert_eq!(rest_watch.status(), 200);

    let owner = connect(&bed, &issue(&bed.admin(), "admin").await.unwrap());
    assert_eq!(code(revoke(&owner, "typo").await), Code::NotFound);
    assert_eq!(code(issue(&owner, "two words").await), Code::InvalidArgument);
    assert_eq!(code(revoke(&bed.client(&Identity::Agent("n1".into())), "admin").await), Code::PermissionDenied);
    revoke(&owner, "admin").await.unwrap();

    read(&grpc).await.unwrap_err();
    for holder in [&lost, &renewed] {
        let refused = read(&connect(&bed, holder)).await.unwrap_err();
        assert!(refused.code() == Code::Unauthenticated && refused.message().contains("was revoked"), "{refused}");
    }
    rest.get("/api/v1/namespaces").await.expect(401);
    timeout(LIMIT, async { while let Ok(Some(_)) = grpc_watch.message().await {} }).await.unwrap();
    drop(timeout(LIMIT, http_body_util::BodyExt::collect(rest_watch.into_body())).await.unwrap());

    read(&owner).await.unwrap();
    for replacement in [renew(&owner).await, renew(&bed.client(&Identity::Member("n1".into()))).await] {
        read(&connect(&bed, &replacement)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_the_members_revocations() {
    let mut bed = Bed::start().await;
    let lost = issue(&bed.admin(), "alice").await.unwrap();
    let unrecorded = bed.ca.issue(&Identity::Admin("bob".into())).unwrap();
    let (_, snapshot) = backup(&bed.admin()).await.unwrap();
    revoke(&bed.admin(), "alice").await.unwrap();
    let replacement = issue(&bed.admin(), "alice").await.unwrap();
    let forced = api::RevokeAdministratorRequest { name: "bob".into(), force: true };
    recovery(&bed.admin()).revoke_administrator(forced).await.unwrap();

    let access = rebuild(&mut bed, Some(&snapshot)).await.unwrap().access.unwrap();
    assert!(access.kept_revocations && access.readmitted.is_empty(), "{access:?}");
    for holder in [&lost, &unrecorded] {
        assert_eq!(code(read(&connect(&bed, holder)).await), Code::Unauthenticated);
    }
    read(&connect(&bed, &replacement)).await.unwrap();

    bed.stop().await;
    fs::remove_dir_all(bed.data().join("raft")).unwrap();
    submit(&bed, Some(&snapshot));
    bed.run().await;
    let report = file::read::<Report>(&bed.dir.path().join("etc").join(REPORT_FILE), 1).unwrap().unwrap();
    let access = report.result.unwrap().access.unwrap();
    assert!(!access.kept_revocations && access.readmitted.contains(&"administrator \"alice\"".into()), "{access:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_administrators_who_revoke_each_other_leave_one() {
    let bed = Bed::start().await;
    let admin = bed.admin();
    for _ in 0..5 {
        let (a, b) =
            (connect(&bed, &issue(&admin, "a").await.unwrap()), connect(&bed, &issue(&admin, "b").await.unwrap()));
        let (by_a, by_b) = tokio::join!(revoke(&a, "b"), revoke(&b, "a"));
        assert_ne!(by_a.is_ok(), by_b.is_ok(), "{by_a:?} {by_b:?}");
        assert_eq!((read(&a).await.is_ok(), read(&b).await.is_ok()), (by_a.is_ok(), by_b.is_ok()));
    }
}
