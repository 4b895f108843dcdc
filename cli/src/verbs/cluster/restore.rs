//! `cluster restore`: restores the cluster, a Namespace or volumes from a backup, and replaces nothing before that is
//! verified.
//!
//! The volumes of a whole cluster follow once it serves; see [`super::restore_volumes`].

use jiff::Timestamp;
use serde_json::json;
use trellis_backup::format::{Contents, Intact, Reader, Unverified, Volume};
use trellis_backup::source::{Source, SourceReader};
use trellis_proto::pki::{self, CertificateAuthority, Key};
use trellis_proto::recovery::Manifest;

use super::location::{Location, LocationExt as _};
use super::restore_volumes::{self, Archives, Consent, Verification};
use super::{Machine, Place, backups, left_out, missing_images, prompt, restore_namespace, source};
use crate::error::CliError;
use crate::global::Global;
use crate::output;
use crate::session::Session;
use crate::verbs::node;
use crate::verbs::volume::report::warn_of_instants;

/// Arguments of `cluster restore`.
#[derive(clap::Args, Debug)]
#[command(after_help = super::location::HELP)]
pub(crate) struct Args {
    /// A backup: a file, s3://BUCKET/PATH, restic:REPOSITORY[#NAME] (by default its newest), or - for standard input
    file: Location,
    /// Only verify and describe the backup, which works on any machine; if the cluster is reachable, also check that
    /// its nodes have room for the volumes
    #[arg(long)]
    dry_run: bool,
    /// Print the description of the backup as JSON
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    /// Do not ask for confirmation before replacing the data of a member or of volumes
    #[arg(short, long)]
    pub yes: bool,
    /// Restore no volumes, and leave the data on the nodes as it is
    #[arg(long, conflicts_with_all = ["volumes_only", "map_node", "map_class"])]
    objects_only: bool,
    /// Restore only this Namespace and its volumes, into the running cluster of the current context; with
    /// --dry-run, show what that would change
    #[arg(long, value_name = "NAME", value_parser = restore_namespace::parse_name)]
    #[arg(conflicts_with_all = ["volumes_only", "claim", "node_name", "advertise_address", "no_start", "no_worker"])]
    only_namespace: Option<String>,
    #[command(flatten)]
    namespace_options: restore_namespace::Args,
    /// Replace volumes although other replicas keep their current data, because the backup lacks theirs
    #[arg(long, conflicts_with_all = ["volumes_only", "objects_only"])]
    allow_partial: bool,
    #[command(flatten)]
    volumes: restore_volumes::Args,
    #[command(flatten)]
    pub machine: Machine,
    /// Do not run Pods on this machine
    #[arg(long)]
    pub no_worker: bool,
    #[command(flatten)]
    pub place: Place,
}

impl Args {
    fn may_restore(&self, volume: &Volume) -> bool {
        let claim = &volume.id.claim;
        let is_in_namespace = self.only_namespace.as_deref().is_none_or(|name| claim.split('/').next() == Some(name));
        let is_claimed = self.volumes.claim.is_empty() || self.volumes.claim.contains(claim);
        !self.objects_only && is_in_namespace && is_claimed
    }
}

/// A backup that is verified, except perhaps for the data of its volumes.
pub(crate) struct Backup {
    pub manifest: Manifest,
    /// `None` if the release that wrote the file did not list them.
    volumes: Option<Vec<Volume>>,
    pub ca: CertificateAuthority,
    source: Source,
    pub reader: Reader<SourceReader>,
    verification: Verification,
}

/// A cluster that serves the backup's objects from this machine.
pub(crate) struct Restored {
    pub session: Session,
    pub was_member: bool,
}

impl Backup {
    fn open(args: &Args, ask: impl Fn() -> Result<prompt::Passphrase, CliError>) -> Result<Self, CliError> {
        let (location, mut entered) = (&args.file, None);
        let source = source::open(location, args.dry_run, || ask().inspect(|typed| entered = Some(typed.clone())))?;
        let file = Unverified::open(source.reader()).map_err(location.about())?;
        let passphrase = entered.map_or_else(ask, Ok);
        if matches!(passphrase, Err(CliError::Usage(_))) {
            // Damage is reported without a passphrase too.
            Intact::check(source.reader()).map_err(location.about())?;
        }
        // The other kinds of restore write objects before they stage volumes.
        let stages_first = args.volumes.volumes_only && !args.dry_run && !source.is_remote();
        let verification = if stages_first { Verification::WhileStaging } else { Verification::Done };
        let unlocked = if stages_first { file.unlock_index(&passphrase?) } else { file.unlock(&passphrase?) };
        let (Contents { manifest, mut volumes, .. }, reader) = unlocked.map_err(location.about())?;
        let own = env!("CARGO_PKG_VERSION");
        if minor_release(&manifest.release) > minor_release(own) {
            let why = format!("written by release {:?}, and this is {own}; install a newer release", manifest.release);
            return Err(location.about()(why));
        }
        let ca = Key::from_hex(&manifest.key_encryption_key).and_then(|kek| {
            Key::from_hex(&manifest.gossip_key)?;
            CertificateAuthority::open(&manifest.ca_certificate, &pki::from_base64(&manifest.ca_key_sealed)?, &kek)
        });
        let listed = volumes.as_deref_mut().unwrap_or_default();
        // A dry run calls the whole backup intact.
        let is_needed = |volume: &Volume| args.dry_run || (!stages_first && args.may_restore(volume));
        source::verify_volumes(&source, &reader, listed, is_needed).map_err(location.about())?;
        Ok(Self { ca: ca.map_err(location.about())?, manifest, volumes, source, reader, verification })
    }

    /// The volumes whose data the backup has.
    fn included(&self) -> Vec<&Volume> {
        self.volumes.iter().flatten().filter(|volume| volume.is_included()).collect()
    }

    /// The volumes whose data a restore of the whole cluster writes.
    pub(crate) fn to_restore(&self, args: &Args) -> Vec<&Volume> {
        if args.objects_only { Vec::new() } else { self.included() }
    }

    pub(crate) fn pending(&self, args: &Args) -> Vec<String> {
        self.to_restore(args).into_iter().map(|volume| volume.id.name.clone()).collect()
    }

    fn archives(&self) -> Archives<'_> {
        Archives {
            source: &self.source,
            revision: self.manifest.revision,
            ca_certificate: &self.manifest.ca_certificate,
            reader: &self.reader,
            volumes: self.included(),
            taken: self.taken(),
            verification: self.verification,
        }
    }

    pub(crate) fn taken(&self) -> Timestamp {
        let seconds = i64::try_from(self.manifest.unix_seconds).unwrap_or_default();
        Timestamp::from_second(seconds).unwrap_or_default()
    }

    fn describe(&self, args: &Args) -> String {
        let Manifest { cluster_name, release, revision, objects, pod_cidrs, service_cidr, .. } = &self.manifest;
        let taken = self.taken().to_string();
        if args.output.is_some() {
            let volumes = self.volumes.as_ref().map(|all| all.iter().map(left_out::to_json).collect::<Vec<_>>());
            return output::json_text(&json!({"clusterName": cluster_name, "taken": taken, "release": release,
                "revision": revision, "objects": objects, "podCIDRs": pod_cidrs, "serviceCIDR": service_cidr,
                "volumes": volumes}));
        }
        let volumes = match self.included().len() {
            0 => String::new(),
            included => format!(", {}", left_out::count(included)),
        };
        let is_selective = !args.dry_run && !self.included().iter().all(|volume| args.may_restore(volume));
        let has_unread = is_selective && matches!(self.source.location(), Location::Restic(..));
        let subject = match self.verification {
            Verification::WhileStaging => "the backup to restore",
            Verification::Done if has_unread => "the part to restore is intact",
            Verification::Done => "the backup is intact",
        };
        format!("{subject}: cluster {cluster_name:?}, {objects} objects{volumes}, revision {revision}, taken {taken}\n")
    }
}

/// Stored formats change only with the major or minor version.
fn minor_release(version: &str) -> Vec<u64> {
    version.split('.').take(2).map(|number| number.parse().unwrap_or(u64::MAX)).collect()
}

/// Restores the backup.
pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    restore(global, args, output::at_the_readers_pace(|| Backup::open(args, prompt::passphrase))?).await
}

async fn restore_only(namespace: &str, global: &Global, args: &Args, backup: &Backup) -> Result<(), CliError> {
    if args.output.is_none() {
        output::print(&backup.describe(args))?;
    }
    warn_of_instants(backup.included().into_iter().filter(|volume| args.may_restore(volume)));
    let request = restore_namespace::Request {
        namespace,
        args: &args.namespace_options,
        archives: backup.archives(),
        volumes: backup.volumes.as_deref().unwrap_or_default(),
        key_encryption_key: &backup.manifest.key_encryption_key,
        volume_args: &args.volumes,
        objects_only: args.objects_only,
        allow_partial: args.allow_partial,
        dry_run: args.dry_run,
        as_json: args.output.is_some(),
        yes: args.yes,
    };
    Box::pin(restore_namespace::run(global, &request)).await
}

async fn restore(global: &Global, args: &Args, mut backup: Backup) -> Result<(), CliError> {
    if let Some(namespace) = &args.only_namespace {
        return restore_only(namespace, global, args, &backup).await;
    }
    output::print(&backup.describe(args))?;
    args.volumes.check(&backup.included())?;
    match &backup.volumes {
        Some(volumes) => left_out::warn(volumes),
        None => left_out::warn_unlisted(),
    }
    warn_of_instants(backup.to_restore(args));
    if args.dry_run {
        if backup.to_restore(args).is_empty() {
            return Ok(());
        }
        return restore_volumes::checks::dry_run(&Session::open(global), &backup.archives(), &args.volumes).await;
    }
    if args.volumes.volumes_only {
        let consent = if args.yes { Consent::Given } else { Consent::Ask };
        let session = Session::open(global);
        restore_volumes::run(&session, &backup.archives(), &args.volumes, consent).await?;
        // With named claims, the workloads are not part of the restore.
        if args.volumes.claim.is_empty() {
            missing_images::warn(&session, None).await;
        }
        return Ok(());
    }
    if !args.objects_only {
        restore_volumes::replicas::check_left_out(backup.volumes.as_deref().unwrap_or_default(), args.allow_partial)?;
    }
    let Some(Restored { session, was_member }) = node::cluster::restore::run(global, args, &mut backup).await? else {
        if !backup.to_restore(args).is_empty() {
            let command = restore_volumes::command(backup.source.location(), &args.volumes);
            eprintln!("Then run `{command}`. Until then, no Pod starts on the backup's volumes.");
        }
        return Ok(());
    };
    // On a new machine nobody was asked, and the backup's nodes may still be running with newer data.
    let consent = if was_member || args.yes { Consent::Given } else { Consent::Ask };
    let restored = restore_data(&session, args, &backup, consent).await;
    backups::note_exemption(&session).await;
    missing_images::warn(&session, None).await;
    restored
}

/// The second half of a whole restore, once the cluster serves the backup's objects.
async fn restore_data(session: &Session, args: &Args, backup: &Backup, consent: Consent) -> Result<(), CliError> {
    if backup.volumes.is_none() {
        left_out::warn_from_cluster(session).await;
    }
    if backup.to_restore(args).is_empty() {
        let saved = backup.volumes.as_deref().unwrap_or_default();
        let located = restore_volumes::report_moves(session, saved, &args.volumes).await;
        return located.inspect_err(|_| eprintln!("The objects were restored, but the check of the volumes failed."));
    }
    let restored = restore_volumes::run(session, &backup.archives(), &args.volumes, consent).await;
    if let Err(CliError::Server(_)) = restored {
        let command = restore_volumes::command(backup.source.location(), &args.volumes);
        eprintln!("The objects were restored, but not the volumes. To continue, run `{command}`.");
    }
    restored
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::path::Path;

    use clap::Parser;
    use trellis_backup::format::{Cost, Writer};
    use trellis_proto::api::backup_part::Part;
    use trellis_proto::api::backup_volume_end::State;
    use trellis_proto::api::{BackupEnd, BackupHead, BackupVolume, BackupVolumeEnd};
    use trellis_proto::node_config::NodeConfig;
    use trellis_proto::recovery::{self, REQUEST_FILE, Request, RequestFile, SNAPSHOT_FILE};

    use super::*;
    use crate::verbs::node::cluster::rebuild;

    const PASSPHRASE: &[u8] = b"fixture passphrase";

    /// The manifest of a new cluster.
    fn manifest() -> Manifest {
        let (ca, kek) = (CertificateAuthority::create("home").unwrap(), Key::generate());
        Manifest {
            version: recovery::VERSION,
            release: env!("CARGO_PKG_VERSION").into(),
            cluster_name: "home".into(),
            unix_seconds: 1_800_000_000,
            revision: 7,
            objects: 3,
            pod_cidrs: vec!["10.244.0.0/16".into()],
            service_cidr: "10.96.0.0/16".into(),
            certificate_lifetime_seconds: 86_400,
            ca_certificate: ca.certificate_pem().into(),
            ca_key_sealed: pki::base64(&ca.seal_key(&kek)),
            key_encryption_key: kek.to_hex().to_string(),
            gossip_key: Key::generate().to_hex().to_string(),
        }
    }

    /// With the data of the volume `included` on node n2, and without that of `unavailable`.
    fn backup(manifest: &Manifest, snapshot: &'static [u8]) -> Vec<u8> {
        let head =
            BackupHead { manifest: serde_json::to_vec(manifest).unwrap().into(), expected_bytes: 0, passes: false };
        let mut parts = vec![Part::Head(head), Part::Snapshot(snapshot.into())];
        for (name, state) in [("included", State::Included), ("unavailable", State::Unavailable)] {
            parts.push(Part::Volume(BackupVolume {
                name: name.into(),
                claim: format!("shop/{name}"),
                node: "n2".into(),
            }));
            parts.push(Part::VolumeEnd(BackupVolumeEnd { state: state.into(), detail: String::new(), size: None }));
        }
        parts.push(Part::End(BackupEnd {}));
        let mut file = Vec::new();
        let mut writer = Writer::new(&mut file, PASSPHRASE, Cost::MIN, true).unwrap();
        parts.into_iter().for_each(|part| writer.append(part).unwrap());
        writer.finish().unwrap();
        file
    }

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    async fn restore_in(dir: &Path, file: &[u8], more: &[&str]) -> Result<(), String> {
        let [path, etc, context] = ["backup", "etc", "context.json"].map(|name| dir.join(name).display().to_string());
        fs::write(&path, file).unwrap();
        let machine = ["--node-name", "n1", "--advertise-address", "172.30.0.11", "--no-start"];
        let places = ["restore", &path, "--config-dir", &etc, "--context-out", &context];
        let args = Line::parse_from([&places[..], &machine, more].concat()).args;
        let backup = Backup::open(&args, || Ok(PASSPHRASE.to_vec().into())).map_err(|e| e.to_string())?;
        let global = Global { config: Some(dir.join("no-contexts.json")), ..Global::default() };
        restore(&global, &args, backup).await.map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn nothing_is_written_unless_the_backup_fits_this_machine() {
        let (dir, ours) = (tempfile::tempdir().unwrap(), manifest());
        let (dir, etc) = (dir.path(), dir.path().join("etc"));
        let good = backup(&ours, b"first");
        let newer = backup(&Manifest { release: "99.0.0".into(), ..ours.clone() }, b"first");
        for (file, why) in
            [(&good[..good.len() - 1], "damaged"), (&b"{}"[..], "not a Trellis"), (&newer, "newer release")]
        {
            assert!(restore_in(dir, file, &[]).await.unwrap_err().contains(why), "{why}");
        }
        restore_in(dir, &good, &["--dry-run"]).await.unwrap();
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1, "only the backup");

        restore_in(dir, &good, &[]).await.unwrap();
        assert_eq!(fs::read_to_string(etc.join("keys/kek")).unwrap(), ours.key_encryption_key);
        let request: Request = serde_json::from_slice(&fs::read(etc.join(REQUEST_FILE)).unwrap()).unwrap();
        assert_eq!((request.source, request.machine_keys.len()), (recovery::Source::Backup, 2));

        let foreign = restore_in(dir, &backup(&manifest(), b"second"), &["--yes"]).await.unwrap_err();
        assert!(foreign.contains("a different cluster"), "{foreign}");
        assert_eq!(fs::read(etc.join(SNAPSHOT_FILE)).unwrap(), b"first");
        restore_in(dir, &backup(&ours, b"second"), &["--yes"]).await.unwrap();
        assert_eq!(fs::read(etc.join(SNAPSHOT_FILE)).unwrap(), b"second");
    }

    #[tokio::test]
    async fn a_failed_restore_leaves_no_decrypted_file() {
        let (dir, file) = (tempfile::tempdir().unwrap(), backup(&manifest(), b"objects"));
        let (dir, etc) = (dir.path(), dir.path().join("etc"));
        let files = |dir: &Path| fs::read_dir(dir).unwrap().flatten().filter(|e| e.path().is_file()).count();
        // On a new machine, the context cannot be written.
        fs::create_dir(dir.join("context.json")).unwrap();
        restore_in(dir, &file, &[]).await.unwrap_err();
        assert_eq!([files(&etc), files(&etc.join("keys")), files(&etc.join("pki"))], [0, 0, 0]);

        // On a member, the request cannot be written.
        fs::remove_dir(dir.join("context.json")).unwrap();
        restore_in(dir, &file, &[]).await.unwrap();
        assert!(rebuild::withdraw(&etc));
        fs::create_dir(etc.join(REQUEST_FILE)).unwrap();
        restore_in(dir, &file, &["--yes"]).await.unwrap_err();
        assert!(!etc.join(SNAPSHOT_FILE).exists() && etc.join("keys/kek").exists());
        NodeConfig::load(&etc).unwrap();
    }

    #[tokio::test]
    async fn the_volumes_to_restore_are_announced_to_the_control_plane() {
        let (dir, file) = (tempfile::tempdir().unwrap(), backup(&manifest(), b"objects"));
        let pending = || {
            let request = fs::read(dir.path().join("etc").join(REQUEST_FILE)).unwrap();
            serde_json::from_slice::<RequestFile>(&request).unwrap().pending_volumes
        };
        for (args, why) in [
            (&["--map-node", "n9=n1"][..], "no volume of node \"n9\""),
            (&["--volumes-only", "--claim", "shop/unavailable"], "no data of claim \"shop/unavailable\""),
        ] {
            assert!(restore_in(dir.path(), &file, args).await.unwrap_err().contains(why), "{why}");
        }
        assert!(!dir.path().join("etc").exists());
        restore_in(dir.path(), &file, &[]).await.unwrap();
        assert_eq!(pending(), ["included"]);
        restore_in(dir.path(), &file, &["--yes", "--objects-only"]).await.unwrap();
        assert!(pending().is_empty());
    }

    /// See `tests/fixtures/README.md`.
    #[tokio::test]
    async fn a_released_backup_restores() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/level-2");
        let dir = tempfile::tempdir().unwrap();
        restore_in(dir.path(), &fs::read(fixtures.join("cluster.backup")).unwrap(), &[]).await.unwrap();
        let etc = dir.path().join("etc");
        assert_eq!(fs::read(etc.join("keys/kek")).unwrap(), fs::read(fixtures.join("etc/keys/kek")).unwrap());
        assert_eq!(NodeConfig::load(&etc).unwrap().cluster_name, "fixtures");
        assert!(fs::read(etc.join(SNAPSHOT_FILE)).unwrap().starts_with(b"TRLSTORE"));
    }

    #[test]
    fn the_visible_passphrase_opens_a_released_repository() {
        if trellis_test_support::restic::system().is_none() {
            return eprintln!("SKIPPED: {}", trellis_test_support::restic::NOT_INSTALLED);
        }
        assert_repository_opens("level-8-restic");
        assert_repository_opens("level-9-restic");
    }

    fn assert_repository_opens(fixture: &str) {
        let repository = trellis_test_support::files::fixture(fixture).display().to_string();
        let catalog = trellis_restic::Catalog::read(&trellis_restic::Repository::new(&repository, PASSPHRASE)).unwrap();
        assert_eq!(catalog.backups().count(), 3);
        for stored in catalog.backups() {
            let location = format!("restic:{repository}#{}", stored.location);
            let args = Line::parse_from(["restore", &location, "--dry-run"]).args;
            let backup = Backup::open(&args, || Ok(PASSPHRASE.to_vec().into())).unwrap();
            let [volume] = backup.included()[..] else { panic!("expected one volume") };
            let mut archive = Vec::new();
            std::io::copy(&mut backup.source.volume_data(&backup.reader, volume).unwrap(), &mut archive).unwrap();
            assert!(String::from_utf8_lossy(&archive).contains(" note\n"), "{location}");
        }
    }

    #[tokio::test]
    async fn released_backups_restore_with_and_without_volumes() {
        for (level, name, volumes) in [
            (3, "cluster.backup", 0),
            (3, "volumes.backup", 1),
            (4, "volumes.backup", 1),
            (5, "volumes.backup", 1),
            (6, "volumes.backup", 1),
            (7, "volumes.backup", 1),
            (8, "volumes.backup", 1),
            (9, "volumes.backup", 1),
        ] {
            let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/fixtures/level-{level}"));
            let dir = tempfile::tempdir().unwrap();
            restore_in(dir.path(), &fs::read(fixtures.join(name)).unwrap(), &[]).await.unwrap();
            let etc = dir.path().join("etc");
            assert_eq!(fs::read(etc.join("keys/kek")).unwrap(), fs::read(fixtures.join("etc/keys/kek")).unwrap());
            let request: RequestFile = serde_json::from_slice(&fs::read(etc.join(REQUEST_FILE)).unwrap()).unwrap();
            assert_eq!(request.pending_volumes.len(), volumes);
        }
    }
}
