//! Carries out `cluster recover` and `cluster restore`: replaces the data directory by that of a one-member cluster.
//!
//! ```text
//! request ─rename─► accepted ─► build in rebuilding/ ─rename─► rebuilt/ ─► set the old data aside, move the new in, report
//! ```
//! The second rename is the commit point. A crash before it starts the build again, and a crash after it repeats the
//! remaining steps. The old data is never deleted.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use trellis_apiserver::names;
use trellis_apiserver::ops::now_millis;
use trellis_base::reader::has_peers;
use trellis_management::membership::make_sole_member;
use trellis_management::revocations::{Extent, Revocations};
use trellis_management::rotation::saved;
use trellis_proto::file::{self, FileError};
use trellis_proto::node_config::{MemberAddress, NodeConfig};
use trellis_proto::pki::CertificateAuthority;
use trellis_proto::recovery::{
    ACCEPTED_FILE, LOSS_FILE, Loss, REPORT_FILE, REQUEST_FILE, Rebuilt, Report, RequestFile, RestoredAccess,
    SNAPSHOT_FILE, Source, VERSION,
};
use trellis_proto::rotation::{SNAPSHOT_KEY_FILE, read_keys};
use trellis_storage::backup::restored;
use trellis_store::raft::disk::{Disk, RealDisk};
use trellis_store::raft::{Member, offline, salvage};
use trellis_store::snapshot::read_from;
use trellis_store::{ApplyError, Store};

use super::startup::LOCKED_OUT_FILE;
use super::{RunError, identity};
use crate::config::Settings;

/// How the directories with a member's previous data are named, followed by the time.
pub(super) const BEFORE_RECOVERY: &str = "before-recovery";
const BUILDING: &str = "rebuilding";
const BUILT: &str = "rebuilt";
const RAFT: &str = "raft";
/// What a new member writes or preallocates, in log segments and in snapshots.
const NEW_SEGMENTS: u64 = 6;
const NEW_SNAPSHOTS: u64 = 3;
const POLL: Duration = Duration::from_millis(500);

/// Returns once the CLI has left a request.
pub(super) async fn requested(config_dir: &Path) {
    let path = config_dir.join(REQUEST_FILE);
    while !path.exists() {
        trellis_proto::thread::tick(POLL).await;
    }
}

/// Carries out a new or interrupted request. Returns whether the data directory was replaced.
pub(super) async fn run_if_requested(settings: &mut Settings) -> Result<bool, RunError> {
    let built = settings.data_dir.join(BUILT);
    if !built.exists() {
        let accepted = settings.config_dir.join(ACCEPTED_FILE);
        let request = settings.config_dir.join(REQUEST_FILE);
        if request.exists() {
            missing_is_fine(fs::rename(&request, &accepted)).map_err(FileError::io(&request))?;
            // Or a power cut could bring the request back after it has been carried out.
            sync(&settings.config_dir).map_err(FileError::io(&accepted))?;
        }
        let request = match file::read::<RequestFile>(&accepted, VERSION) {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(false),
            Err(error) => return refuse(settings, String::new(), error.to_string()),
        };
        if let Err(error) = build(settings, &request).await {
            return refuse(settings, request.request.id, format!("{error:#}"));
        }
    }
    install(settings, &built)?;
    Ok(true)
}

fn refuse(settings: &Settings, id: String, why: String) -> Result<bool, RunError> {
    tracing::error!(why, "cannot recover or restore the cluster; the data is unchanged");
    let building = settings.data_dir.join(BUILDING);
    missing_is_fine(super::tree::remove(&building)).map_err(FileError::io(&building))?;
    conclude(settings, &Report { version: VERSION, id, result: Err(why) })?;
    Ok(false)
}

/// The old data stays, with its preallocated files. Without room for new ones, the restored member would refuse writes.
fn check_room(available: Option<u64>, segment_bytes: u64, snapshot_bytes: u64) -> anyhow::Result<()> {
    let needed = NEW_SEGMENTS * segment_bytes + NEW_SNAPSHOTS * snapshot_bytes;
    match available {
        Some(available) if available < needed => anyhow::bail!(
            "the data directory's disk has {} MiB free, and a restore needs {} MiB; free some space first",
            available >> 20,
            needed.div_ceil(1 << 20)
        ),
        _ => Ok(()),
    }
}

async fn build(settings: &Settings, file: &RequestFile) -> anyhow::Result<()> {
    let request = &file.request;
    let (data, tuning) = (&settings.data_dir, &settings.tuning);
    if request.source == Source::Backup {
        let snapshot = fs::metadata(settings.config_dir.join(SNAPSHOT_FILE));
        let snapshot_bytes = snapshot.context("cannot read the backup's snapshot")?.len();
        check_room(RealDisk.available(data), tuning.segment_bytes, snapshot_bytes)?;
    }
    let (replaced, revocations) = match request.source {
        Source::Backup => read_replaced(settings).await.unwrap_or_default(),
        Source::LocalData => Default::default(),
    };
    let (old, term, loss) = match request.source {
        Source::LocalData => read_local(settings, file).await.context("cannot read this member's data")?,
        Source::Backup => (read_backup(settings).context("cannot read the backup's snapshot")?, 0, None),
    };
    let sealer = super::keys::sealer(settings)?;
    let revocations = revocations.since(&old);
    // A salvaged state is older than the nodes' data, as a backup is.
    let goes_back = request.source == Source::Backup || loss.is_some();
    let may_be_outdated = goes_back || has_peers(&old);
    if may_be_outdated {
        replaced.attachments.carry_over(&old, &sealer)?;
    }
    if goes_back {
        let backup_key = read_keys(&settings.config_dir.join(SNAPSHOT_KEY_FILE))?.pop();
        saved::adopt(&settings.config_dir, &old, &sealer, backup_key)?;
        restored::prepare(&old, &sealer, &file.pending_volumes)?;
        replaced.carry_over(&old)?;
        super::hold::carry_over(data, &old)?;
    }
    let store = old.renumbered(now_millis() * 1_000, replaced.revision);
    drop(old);
    let access = if may_be_outdated { Some(revocations.carry_over(&store, &sealer)?) } else { None };
    let me = settings.me()?.clone();
    let highest_id = settings.node.members.iter().map(|member| member.id).max().unwrap_or(me.id);
    let mut member =
        Member { id: highest_id, name: me.name, api_address: me.api_address, peer_address: me.peer_address };
    let locked_out = make_sole_member(&store, &mut member, request)?;
    let sealed = store.sys_get(names::CA_KEY).context("the data has no CA key")?;
    CertificateAuthority::open(settings.credentials.ca_pem(), &sealed.value, &sealer.key_of(&sealed.value))
        .context("the data belongs to another cluster")?;

    let building = data.join(BUILDING);
    missing_is_fine(super::tree::remove(&building))?;
    let member_id = member.id;
    let created = offline::create(Arc::new(RealDisk), &building.join(RAFT), tuning, &store, member, term + 1).await;
    created.with_context(|| format!("cannot write {}", building.display()))?;
    sync(&building.join(RAFT))?;
    identity::record(&building, member_id)?;
    if let Some(loss) = &loss {
        file::write(&building.join(LOSS_FILE), loss)?;
    }
    let previous_data = data.join(RAFT).exists().then(|| aside_path(data, BEFORE_RECOVERY).display().to_string());
    let rebuilt = Rebuilt { member_id, objects: store.stats().objects as u64, locked_out, previous_data, access };
    file::write(
        &building.join(REPORT_FILE),
        &Report { version: VERSION, id: request.id.clone(), result: Ok(rebuilt) },
    )?;
    Ok(fs::rename(&building, data.join(BUILT))?)
}

/// The member's state and last term, and what was lost if its files had to be salvaged.
async fn read_local(settings: &Settings, request: &RequestFile) -> anyhow::Result<(Store, u64, Option<Loss>)> {
    let (disk, dir): (Arc<dyn Disk>, _) = (Arc::new(RealDisk), settings.data_dir.join(RAFT));
    match offline::read(disk.clone(), &dir, &settings.tuning).await {
        Ok((store, term)) => Ok((store, term, None)),
        Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error.into()),
        Err(error) if !request.salvage => anyhow::bail!("{error} (--salvage keeps what precedes the damage)"),
        Err(_) => {
            let salvaged = salvage::read(&disk, &dir)?;
            Ok((salvaged.store, salvaged.term, Some(salvaged.loss)))
        }
    }
}

/// `None` on a new machine, and if nothing can be read, which must not prevent a restore.
async fn read_replaced(settings: &Settings) -> Option<(restored::Replaced, Revocations)> {
    let dir = settings.data_dir.join(RAFT);
    if !dir.exists() {
        return None;
    }
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    if let Ok((store, _)) = offline::read(disk.clone(), &dir, &settings.tuning).await {
        return Some((restored::Replaced::of(&store), Revocations::of(&store, Extent::Complete)));
    }
    let salvaged = salvage::read(&disk, &dir).ok()?;
    Some((restored::Replaced::default(), Revocations::of(&salvaged.store, Extent::Partial)))
}

fn read_backup(settings: &Settings) -> anyhow::Result<Store> {
    let store = Store::default();
    let mut input = BufReader::new(File::open(settings.config_dir.join(SNAPSHOT_FILE))?);
    store.replace(read_from(&mut input, store.history_limits())?);
    ApplyError::check_feature_level(store.feature_level())?;
    Ok(store)
}

/// Each step can be repeated.
fn install(settings: &mut Settings, built: &Path) -> Result<(), RunError> {
    let data = settings.data_dir.clone();
    if let Some(report) = file::read::<Report>(&built.join(REPORT_FILE), VERSION)?
        && let Ok(rebuilt) = &report.result
    {
        swap(&data, built, rebuilt.previous_data.as_deref().map(Path::new)).map_err(FileError::io(&data))?;
        settings.node.members = vec![MemberAddress { id: rebuilt.member_id, ..settings.me()?.clone() }];
        NodeConfig::store_members(&settings.config_dir, &settings.node.members)?;
        conclude(settings, &report)?;
        let Rebuilt { member_id, objects, locked_out, previous_data, access } = rebuilt;
        let locked_out = locked_out.join(",");
        tracing::warn!(member_id, objects, locked_out, previous_data, "rebuilt the cluster with this member alone");
        // After `--no-start`, no command is waiting to print this.
        for line in access.iter().flat_map(RestoredAccess::lines) {
            tracing::warn!("{line}");
        }
    }
    Ok(super::tree::remove(built).and_then(|()| sync(&data)).map_err(FileError::io(built))?)
}

fn swap(data: &Path, built: &Path, aside: Option<&Path>) -> io::Result<()> {
    sync(data)?;
    if built.join(RAFT).exists() {
        if let Some(aside) = aside {
            fs::create_dir_all(aside)?;
            missing_is_fine(fs::rename(built.join(LOSS_FILE), aside.join(LOSS_FILE)))?;
            move_member(data, aside)?;
        }
        fs::rename(built.join(RAFT), data.join(RAFT))?;
    }
    missing_is_fine(fs::rename(built.join(identity::FILE), data.join(identity::FILE)))?;
    remove(&data.join(LOCKED_OUT_FILE))?;
    sync(data)
}

/// Reports, and removes the request.
fn conclude(settings: &Settings, report: &Report) -> Result<(), FileError> {
    let dir = &settings.config_dir;
    // First, because it may be what fills the disk.
    remove(&dir.join(SNAPSHOT_FILE)).map_err(FileError::io(dir))?;
    remove(&dir.join(SNAPSHOT_KEY_FILE)).map_err(FileError::io(dir))?;
    file::write_public(&dir.join(REPORT_FILE), report)?;
    remove(&dir.join(ACCEPTED_FILE)).map_err(FileError::io(dir))
}

/// Moves the log, the snapshot and the member's ID into a new directory, which it returns.
pub(super) fn set_aside(data: &Path, label: &str) -> io::Result<Option<PathBuf>> {
    if !data.join(RAFT).exists() {
        return Ok(None);
    }
    let aside = aside_path(data, label);
    move_member(data, &aside).map(|()| Some(aside))
}

fn aside_path(data: &Path, label: &str) -> PathBuf {
    let mut unix_seconds = now_millis() / 1_000;
    loop {
        let path = data.join(format!("{label}-{unix_seconds}"));
        if !path.exists() {
            return path;
        }
        unix_seconds += 1;
    }
}

fn move_member(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    [RAFT, identity::FILE].iter().try_for_each(|name| missing_is_fine(fs::rename(from.join(name), to.join(name))))?;
    sync(to).and_then(|()| sync(from))
}

/// Removes a file if it exists, and syncs its directory.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    missing_is_fine(fs::remove_file(path).and_then(|()| path.parent().map_or(Ok(()), sync)))
}

fn missing_is_fine(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

pub(super) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_needs_room_for_a_new_log_beside_the_old_one() {
        let check = |available| check_room(available, 16 << 20, 1 << 20).map_err(|error| error.to_string());
        assert_eq!(check(Some(99 << 20)), Ok(()));
        assert_eq!(check(None), Ok(()));
        assert!(check(Some(2 << 20)).is_err_and(|why| why.contains("has 2 MiB free, and a restore needs 99 MiB")));
    }
}
