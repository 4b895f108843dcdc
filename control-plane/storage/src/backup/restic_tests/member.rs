//! Runs the blocking half of a scheduled backup, in the scheduler's order, with a restic that can be killed.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use trellis_backup::destination::Destination;
use trellis_backup::format::{Cost, Error};
use trellis_backup::retention::{Kind, Names, Retention};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupEnd, BackupHead, BackupVolume, BackupVolumeEnd};
use trellis_restic::Repository;

use super::PASSPHRASE;
use super::site::S3_KEYS;
use crate::backup::job::{Input, Job};
use crate::backup::watchdog::Watchdog;

/// The file `kill` has the fields of [`Kill`]. The subshell makes sure that restic is still its parent.
const KILLABLE_RESTIC: &str = r#"#!/bin/sh
PATH=/usr/bin:/bin
if [ "$1" != version ] && [ -e "$DIR/kill" ]; then
    read -r calls delay with_member <"$DIR/kill"
    echo "$((calls - 1)) $delay $with_member" >"$DIR/kill"
    [ "$calls" -ge 0 ] || [ "$with_member" = false ] || exit 1
    if [ "$calls" = 0 ]; then
        (sleep "$delay"; read -r _ _ _ parent _ </proc/self/stat; [ "$parent" != $$ ] || kill -9 $$) >/dev/null 2>&1 &
    fi
fi
exec "$RESTIC" "$@"
"#;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Kill {
    /// How many runs of restic are spared.
    pub calls: u32,
    pub delay: Duration,
    /// Then nothing cleans up.
    pub with_member: bool,
}

/// What a node sends for a volume.
pub struct Export {
    pub name: String,
    pub data: Vec<u8>,
    pub state: State,
}

pub struct Outcome {
    /// The backup's name.
    pub written: Result<String, Error>,
    pub retention: io::Result<()>,
}

pub struct Member {
    destination: Destination,
    pub names: Names,
    directory: TempDir,
}

impl Member {
    pub fn new(location: &str, bin: &Path, names: Names) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        // A file that this process has written could still be open in another thread's child, and would not run.
        let mut install = Command::new("sh");
        install.args(["-c", r#"printf %s "$0" >restic && chmod +x restic"#, KILLABLE_RESTIC]).current_dir(path);
        assert!(install.status().unwrap().success());

        let mut repository = Repository::new(location, PASSPHRASE.as_bytes());
        let paths =
            [("PATH", path), ("DIR", path), ("RESTIC", &bin.join("restic")), ("RESTIC_CACHE_DIR", &path.join("cache"))];
        for (name, value) in paths.map(|(name, path)| (name, path.to_str().unwrap())).into_iter().chain(S3_KEYS) {
            repository.set_variable(name, value);
        }
        repository.set_state_directory(path.join("state"));
        Self { destination: Destination::Restic { repository, location: location.to_owned() }, names, directory }
    }

    pub(crate) fn back_up(&self, started: Timestamp, exports: &[Export], keep: usize, kill: Option<Kill>) -> Outcome {
        let kill_file = self.directory.path().join("kill");
        if let Some(Kill { calls, delay, with_member }) = kill {
            fs::write(&kill_file, format!("{calls} {} {with_member}\n", delay.as_secs_f32())).unwrap();
        }
        let job = Job {
            destination: self.destination.clone(),
            names: self.names.clone(),
            passphrase: PASSPHRASE.as_bytes().to_vec().into(),
            cost: Cost::MIN,
            keep,
            expiry: None,
            watchdog: Watchdog::default(),
            started,
            with_volumes: exports.iter().all(|export| export.state != State::NotRequested),
            skip_unavailable: true,
            room_bytes: None,
        };
        let written = job.write(stream(exports));
        let retention = Retention { keep, exempt_until: None };
        let pruned = match &written {
            _ if retention.is_off() => Ok(()),
            Ok(written) => self.destination.prune(&self.names, &written.name, written.verified.as_ref(), retention),
            Err(Error::Io(cause)) => self.destination.clean_up(&self.names, started, Some(cause), retention),
            Err(other) => panic!("{other}"),
        };
        let _ = fs::remove_file(kill_file);
        Outcome { written: written.map(|written| written.name), retention: pruned }
    }

    /// The backups that `cluster backups` lists as complete.
    pub(crate) fn complete_backups(&self) -> Vec<String> {
        let listed = self.destination.list(&self.names).unwrap();
        listed.into_iter().filter(|backup| backup.kind == Kind::Complete).map(|backup| backup.name).collect()
    }
}

fn stream(exports: &[Export]) -> Input {
    let manifest = json!({"version": 1, "release": env!("CARGO_PKG_VERSION"), "cluster_name": "home", "unix_seconds": 1,
        "revision": 1, "objects": 1, "pod_cidrs": [], "service_cidr": "", "certificate_lifetime_seconds": 1,
        "ca_certificate": "CA", "ca_key_sealed": "", "key_encryption_key": "", "gossip_key": ""});
    let head = BackupHead { manifest: manifest.to_string().into(), expected_bytes: 0, passes: false };
    let mut all = vec![Part::Head(head), Part::Snapshot("objects".into())];
    for Export { name, data, state } in exports {
        all.push(Part::Volume(BackupVolume {
            name: name.clone(),
            claim: format!("default/{name}"),
            node: "n1".into(),
        }));
        all.extend(data.chunks(256 << 10).map(|chunk| Part::VolumeData(chunk.to_vec().into())));
        all.push(Part::VolumeEnd(BackupVolumeEnd { state: (*state).into(), detail: String::new(), size: None }));
    }
    all.push(Part::End(BackupEnd {}));
    let (sender, parts) = mpsc::channel(all.len());
    all.into_iter().for_each(|part| sender.try_send(part).unwrap());
    Input { ready: oneshot::channel().0, parts }
}
