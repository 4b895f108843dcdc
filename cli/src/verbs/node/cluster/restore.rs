//! The part of `cluster restore` that makes this machine the only member of the cluster in a backup.
//!
//! A new machine is set up as by `cluster init`, with the backup's CA and keys. A member of the same cluster keeps its
//! configuration.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::time::Duration;

use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::recovery::{self, Manifest, SNAPSHOT_FILE};
use trellis_proto::rotation::{self, SNAPSHOT_KEY_FILE};

use super::staging::Staging;
use super::{context, member_at, ports_free, prompt, rebuild, roles, start};
use crate::error::{CliError, about};
use crate::global::Global;
use crate::machine::{durable, owners};
use crate::session::Session;
use crate::verbs::cluster::left_out;
use crate::verbs::cluster::restore::{Args, Backup, Restored};

/// Returns `None` if the user has to start the daemons.
pub(crate) async fn run(global: &Global, args: &Args, backup: &mut Backup) -> Result<Option<Restored>, CliError> {
    let dir = &args.machine.config_dir;
    let is_member = args.machine.existing()?.is_some();
    let mut staging = Staging::new(dir);
    let (id, wait) = if is_member {
        confirm_on_member(args, backup)?;
        start(&args.machine)?;
        (backup.submit(args, &mut staging, None)?, !args.machine.no_start)
    } else {
        (prepare_new_machine(global, args, backup, &mut staging)?, start(&args.machine)?)
    };
    staging.hand_over();
    if !wait {
        eprintln!("The cluster is restored when trellis-control-plane next runs here. Start this machine's daemons.");
        eprintln!(
            "Warning: whoever was revoked since the backup may be able to log in again. The control plane lists them \
             in its log when it starts, and in {}.",
            dir.join(trellis_proto::recovery::REPORT_FILE).display()
        );
        return Ok(None);
    }
    let rebuilt = rebuild::wait_for_report(dir, &id).await?;
    let (config, credentials) = context::member(dir)?;
    rebuild::finish(&config, &credentials, &rebuilt, "restored").await?;

    let session = Session::with_connection(context::connect(&config, &credentials)?);
    Ok(Some(Restored { session, was_member: is_member }))
}

impl Backup {
    /// Decrypts the snapshot for the user who owns the cluster's keys, and asks the control plane to restore it.
    /// Returns the request's ID.
    fn submit(&mut self, args: &Args, staging: &mut Staging, admin_key: Option<String>) -> Result<String, CliError> {
        let dir = &args.machine.config_dir;
        let (path, kek) = (dir.join(SNAPSHOT_FILE), dir.join("keys/kek"));
        let owner = fs::metadata(&kek).map_err(about(&kek))?;
        let mut file = rebuild::request(dir, recovery::Source::Backup)?;
        file.request.administrator_key = admin_key;
        file.pending_volumes = self.pending(args);
        staging.write_snapshot(|mut snapshot| {
            self.reader.copy_snapshot(&mut snapshot).map_err(about(&path))?;
            fchown(snapshot, Some(owner.uid()), None).map_err(about(&path))
        })?;
        // The member may have rotated its own key since.
        staging.write(SNAPSHOT_KEY_FILE, self.manifest.key_encryption_key.as_bytes())?;
        let key = dir.join(SNAPSHOT_KEY_FILE);
        std::os::unix::fs::lchown(&key, Some(owner.uid()), None).map_err(about(&key))?;
        durable::sync(&key).map_err(about(&key))?;
        rebuild::submit(dir, &file)
    }
}

/// Whether the backup's CA is this member's, or one that a rotation has replaced since.
fn is_of_this_cluster(config_dir: &Path, trusted: &str, manifest: &Manifest) -> Result<bool, CliError> {
    if !manifest.ca_certificate.is_empty() && trusted.contains(&manifest.ca_certificate) {
        return Ok(true);
    }
    let known = rotation::known_cas(config_dir).map_err(CliError::local)?;
    Ok(pki::fingerprint(&manifest.ca_certificate).is_ok_and(|fingerprint| known.contains(&fingerprint)))
}

fn confirm_on_member(args: &Args, backup: &Backup) -> Result<(), CliError> {
    let m = &args.machine;
    let (config, credentials) = context::member(&m.config_dir)?;
    if !is_of_this_cluster(&m.config_dir, credentials.ca_pem(), &backup.manifest)? {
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
    for (flag, is_given) in [
        ("--labels", !m.labels.is_empty()),
        ("--taints", !m.taints.is_empty()),
        ("--insecure-registries", !m.insecure_registries.is_empty()),
        ("--api-unix-socket", m.api_unix_socket.is_some()),
        ("--no-worker", args.no_worker),
        ("--context-out", args.place.context_out.is_some()),
        ("--context-name", args.place.context_name.is_some()),
    ] {
        if is_given {
            eprintln!("Warning: {flag} has no effect: a member keeps its configuration and contexts");
        }
    }
    rebuild::check_idle(&m.config_dir)?;
    let mut consequences = format!(
        "Cluster {:?} will be put back to {}: later changes are lost, and Pods created since are stopped. {:?} becomes \
         its only member, and the other members are locked out.",
        config.cluster_name,
        backup.taken(),
        config.node_name
    );
    let replaced = backup.to_restore(args);
    if !replaced.is_empty() {
        consequences += &format!(
            " The current data of these volumes is replaced by the backup's, unless you pass --objects-only:\n{}",
            left_out::bullets(replaced.into_iter().map(|volume| left_out::replaced_label(&volume.id)))
        );
    }
    prompt::confirm(args.yes, &consequences)
}

/// Writes node.json last, because the daemons wait for it. Returns the request's ID.
fn prepare_new_machine(
    global: &Global,
    args: &Args,
    backup: &mut Backup,
    staging: &mut Staging,
) -> Result<String, CliError> {
    let (m, manifest) = (&args.machine, &backup.manifest);
    let (dir, node, ip) = (&m.config_dir, m.node_name()?, m.address(&[])?);
    let mut config = m.config(&manifest.cluster_name, &node, ip, roles(true, !args.no_worker))?;
    config.members.push(member_at(1, &node, ip));
    ports_free(dir, &config.roles)?;
    let lifetime = Duration::from_secs(manifest.certificate_lifetime_seconds.min(pki::CA_LIFETIME.as_secs()));
    let issue = |who: &Identity| backup.ca.issue_for(who, pki::lifetime_of(who, lifetime)).map_err(CliError::local);
    staging.write("pki/ca.crt", manifest.ca_certificate.as_bytes())?;
    let agent = (!args.no_worker).then(|| ("agent", Identity::Agent(node.clone())));
    let others = [("member", Identity::Member(node.clone())), ("netd", Identity::Netd(node))];
    for (name, identity) in others.into_iter().chain(agent) {
        let issued = issue(&identity)?;
        staging.write(&format!("pki/{name}.key"), issued.key_pem.as_bytes())?;
        staging.write(&format!("pki/{name}.crt"), issued.pem.as_bytes())?;
    }
    super::set_encryption_key_aside(dir)?;
    staging.write("keys/kek", manifest.key_encryption_key.as_bytes())?;
    staging.write("keys/gossip", manifest.gossip_key.as_bytes())?;
    let admin = issue(&Identity::admin())?;
    let admin_key = rebuild::key_hash(&admin.key_pem)?;
    let id = backup.submit(args, staging, Some(admin_key))?;
    let (name, path) = args.place.keep(global, &config, &backup.manifest.ca_certificate, admin)?;
    staging.track("node.json");
    config.store(dir).map_err(CliError::local)?;
    owners::settle(dir)?;
    eprintln!("Context {name:?} was written to {} and is now current.", path.display());
    Ok(id)
}
