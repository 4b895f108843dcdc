//! `cluster restore`: makes this machine the only member of the cluster in a backup.
//!
//! A new machine is set up as by `cluster init`, with the backup's CA and keys. A member of the same cluster keeps its
//! configuration. In both cases the whole backup is verified before anything is written.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use trellis_proto::identity::Identity;
use trellis_proto::node_config::{MemberAddress, NodeConfig, VERSION};
use trellis_proto::pki::{self, CertificateAuthority, Key};
use trellis_proto::recovery::{Manifest, SNAPSHOT_FILE, Source};

use super::archive::{Intact, Reader};
use super::backup::{Partial, about};
use super::context::{self, Place};
use super::{Machine, api_address, peer_address, ports_free, prompt, rebuild, roles, start, write};
use crate::cli::Global;
use crate::error::CliError;
use crate::machine::owners;
use crate::output;

/// Arguments of `cluster restore`.
#[derive(clap::Args, Debug)]
#[command(after_help = "The passphrase is read from TRELLIS_BACKUP_PASSPHRASE, or else from the terminal.")]
pub struct Args {
    /// A file written by `trellis cluster backup`
    file: PathBuf,
    /// Only verify and describe the backup; works on any machine
    #[arg(long)]
    dry_run: bool,
    /// Print the description of the backup as JSON
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    /// Do not ask for confirmation before replacing a member's data
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    machine: Machine,
    /// Do not run Pods on this machine
    #[arg(long)]
    no_worker: bool,
    #[command(flatten)]
    place: Place,
}

/// A verified backup.
struct Backup {
    manifest: Manifest,
    ca: CertificateAuthority,
    reader: Reader<File>,
}

impl Backup {
    fn open(path: &Path, passphrase: impl FnOnce() -> Result<prompt::Passphrase, CliError>) -> Result<Self, CliError> {
        if !fs::metadata(path).map_err(about(path))?.is_file() {
            return Err(about(path)("not a regular file"));
        }
        let intact = Intact::check(File::open(path).map_err(about(path))?).map_err(about(path))?;
        let (manifest, reader) = intact.unlock(&passphrase()?).map_err(about(path))?;
        let own = env!("CARGO_PKG_VERSION");
        if minor_release(&manifest.release) > minor_release(own) {
            let why = format!("written by release {:?}, and this is {own}; install a newer release", manifest.release);
            return Err(about(path)(why));
        }
        let ca = Key::from_hex(&manifest.key_encryption_key).and_then(|kek| {
            Key::from_hex(&manifest.gossip_key)?;
            CertificateAuthority::open(&manifest.ca_certificate, &pki::from_base64(&manifest.ca_key_sealed)?, &kek)
        });
        Ok(Self { ca: ca.map_err(about(path))?, manifest, reader })
    }

    fn taken(&self) -> Timestamp {
        let seconds = i64::try_from(self.manifest.unix_seconds).unwrap_or_default();
        Timestamp::from_second(seconds).unwrap_or_default()
    }

    fn describe(&self, as_json: bool) -> String {
        let Manifest { cluster_name, release, revision, objects, pod_cidrs, service_cidr, .. } = &self.manifest;
        let taken = self.taken().to_string();
        if as_json {
            return output::json_text(&json!({"clusterName": cluster_name, "taken": taken, "release": release,
                "revision": revision, "objects": objects, "podCIDRs": pod_cidrs, "serviceCIDR": service_cidr}));
        }
        format!(
            "the backup is intact: cluster {cluster_name:?}, {objects} objects, revision {revision}, taken {taken}\n"
        )
    }

    /// Decrypts the snapshot into the configuration directory, for the user who owns the cluster's keys.
    fn unpack(&mut self, config_dir: &Path) -> Result<(), CliError> {
        let (path, kek) = (config_dir.join(SNAPSHOT_FILE), config_dir.join("keys/kek"));
        let owner = fs::metadata(&kek).map_err(about(&kek))?;
        let partial = Partial::create(&path).map_err(about(&path))?;
        self.reader.copy_snapshot(&mut &partial.file).map_err(about(&path))?;
        fchown(&partial.file, Some(owner.uid()), None).and_then(|()| partial.persist()).map_err(about(&path))
    }
}

/// Stored formats change only with the major or minor version.
fn minor_release(version: &str) -> Vec<u64> {
    version.split('.').take(2).map(|number| number.parse().unwrap_or(u64::MAX)).collect()
}

/// Restores the backup.
pub async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    restore(global, args, Backup::open(&args.file, prompt::passphrase)?).await
}

async fn restore(global: &Global, args: &Args, mut backup: Backup) -> Result<(), CliError> {
    output::print(&backup.describe(args.output.is_some()))?;
    if args.dry_run {
        return Ok(());
    }
    let dir = &args.machine.config_dir;
    let (id, wait) = if args.machine.existing()?.is_some() {
        prepare_member(args, &mut backup)?;
        start(&args.machine)?;
        (rebuild::submit(dir, Source::Backup, None)?, !args.machine.no_start)
    } else {
        (prepare_new_machine(global, args, &mut backup)?, start(&args.machine)?)
    };
    if !wait {
        eprintln!("The cluster is restored when trellis-control-plane next runs here. Start this machine's daemons.");
        return Ok(());
    }
    let (config, credentials) = context::member(dir)?;
    let rebuilt = rebuild::wait_for_report(dir, &id).await?;
    rebuild::finish(&config, &credentials, &rebuilt, "restored").await
}

fn prepare_member(args: &Args, backup: &mut Backup) -> Result<(), CliError> {
    let m = &args.machine;
    let (config, credentials) = context::member(&m.config_dir)?;
    if credentials.ca_pem() != backup.manifest.ca_certificate {
        return Err(CliError::Local(format!(
            "this machine is node {:?} of a different cluster than the backup's; nothing was changed. Run `trellis node \
             reset` first, or use another machine",
            config.node_name
        )));
    }
    let renamed = m.node_name.as_ref().is_some_and(|name| *name != config.node_name);
    if renamed || m.advertise_address.is_some_and(|ip| ip != config.advertise_address) {
        return Err(CliError::Usage(format!(
            "this machine is already node {:?} at {}; a restore does not change that",
            config.node_name, config.advertise_address
        )));
    }
    rebuild::check_idle(&m.config_dir)?;
    let consequences = format!(
        "Cluster {:?} will be put back to {}: later changes are lost, and Pods created since are stopped. {:?} becomes \
         its only member, and the other members are locked out.",
        config.cluster_name,
        backup.taken(),
        config.node_name
    );
    prompt::confirm(args.yes, &consequences)?;
    backup.unpack(&m.config_dir)
}

/// Writes node.json last, because the daemons wait for it. Returns the request's ID.
fn prepare_new_machine(global: &Global, args: &Args, backup: &mut Backup) -> Result<String, CliError> {
    let (m, manifest) = (&args.machine, &backup.manifest);
    let (dir, node, ip) = (&m.config_dir, m.node_name()?, m.address(&[])?);
    let member =
        MemberAddress { id: 1, name: node.clone(), api_address: api_address(ip), peer_address: peer_address(ip) };
    let config = NodeConfig {
        version: VERSION,
        node_name: node.clone(),
        cluster_name: manifest.cluster_name.clone(),
        advertise_address: ip,
        members: vec![member],
        roles: roles(true, !args.no_worker),
        api_unix_socket: m.api_unix_socket.clone(),
        labels: m.labels(true)?,
        taints: m.taints()?,
        insecure_registries: m.insecure_registries.clone(),
    };
    ports_free(dir, &config.roles)?;
    let lifetime = Duration::from_secs(manifest.certificate_lifetime_seconds.min(pki::CA_LIFETIME.as_secs()));
    let issue = |who: &Identity| backup.ca.issue_for(who, pki::lifetime_of(who, lifetime)).map_err(CliError::local);
    write(dir, "pki/ca.crt", manifest.ca_certificate.as_bytes())?;
    let agent = (!args.no_worker).then(|| ("agent", Identity::Agent(node.clone())));
    let others = [("member", Identity::Member(node.clone())), ("netd", Identity::Netd(node))];
    for (name, identity) in others.into_iter().chain(agent) {
        let issued = issue(&identity)?;
        write(dir, &format!("pki/{name}.key"), issued.key_pem.as_bytes())?;
        write(dir, &format!("pki/{name}.crt"), issued.pem.as_bytes())?;
    }
    write(dir, "keys/kek", manifest.key_encryption_key.as_bytes())?;
    write(dir, "keys/gossip", manifest.gossip_key.as_bytes())?;
    let admin = issue(&Identity::admin())?;
    let admin_key = rebuild::key_hash(&admin.key_pem)?;
    backup.unpack(dir)?;
    let (name, path) = args.place.keep(global, &config, &backup.manifest.ca_certificate, admin)?;
    let id = rebuild::submit(dir, Source::Backup, Some(admin_key))?;
    config.store(dir).map_err(CliError::local)?;
    owners::settle(dir)?;
    eprintln!("Context {name:?} was written to {} and is now current.", path.display());
    Ok(id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;
    use trellis_proto::recovery::{REQUEST_FILE, Request};

    use super::super::archive::tests::{PASSPHRASE, backup, manifest};
    use super::*;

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
        let backup = Backup::open(&args.file, || Ok(PASSPHRASE.to_vec().into())).map_err(|e| e.to_string())?;
        restore(&Global::default(), &args, backup).await.map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn nothing_is_written_unless_the_backup_fits_this_machine() {
        let (dir, ours) = (tempfile::tempdir().unwrap(), manifest());
        let (dir, etc) = (dir.path(), dir.path().join("etc"));
        let good = backup(&ours, &[b"first"]);
        let newer = backup(&Manifest { release: "99.0.0".into(), ..ours.clone() }, &[b"first"]);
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
        assert_eq!((request.source, request.machine_keys.len()), (Source::Backup, 2));

        let foreign = restore_in(dir, &backup(&manifest(), &[b"second"]), &["--yes"]).await.unwrap_err();
        assert!(foreign.contains("a different cluster"), "{foreign}");
        assert_eq!(fs::read(etc.join(SNAPSHOT_FILE)).unwrap(), b"first");
        restore_in(dir, &backup(&ours, &[b"second"]), &["--yes"]).await.unwrap();
        assert_eq!(fs::read(etc.join(SNAPSHOT_FILE)).unwrap(), b"second");
    }
}
