//! The names of scheduled backups, and the plans of which to delete. Nothing here does I/O.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sha2::{Digest as _, Sha256};
use trellis_model::settings::KEEP_ALL_BACKUPS;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const COMPLETE: &str = ".backup";
const INCOMPLETE: &str = ".incomplete.backup";

/// What a backup's name says about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Has every volume that it should have.
    Complete,
    /// Lacks a volume that could not be read, or did not fit.
    Incomplete,
    /// Left by a member that crashed.
    Partial,
}

/// How many backups stay.
#[derive(Debug, Clone, Copy)]
pub struct Retention {
    /// The setting `backup-retention`.
    pub keep: usize,
    /// Backups up to this Unix time are neither counted nor deleted.
    pub exempt_until: Option<i64>,
}

impl Retention {
    /// Whether all backups stay.
    pub fn is_off(self) -> bool {
        self.keep == KEEP_ALL_BACKUPS
    }

    /// Whether a backup of this time is neither counted nor deleted.
    pub fn exempts(self, started: Timestamp) -> bool {
        self.exempt_until.is_some_and(|until| started.as_second() <= until)
    }

    /// The backups that may be deleted early to make room, oldest first. The last complete one is never among them.
    pub fn expirable(self, mut listed: Vec<Stored>) -> Vec<Stored> {
        listed.sort_by_key(|backup| backup.started);
        if let Some(last_complete) = listed.iter().rposition(|backup| backup.kind == Kind::Complete) {
            listed.remove(last_complete);
        }
        listed.retain(|backup| !self.exempts(backup.started));
        listed
    }
}

/// One of this cluster's scheduled backups, as its destination has it now.
#[derive(Debug, Clone)]
pub struct Stored {
    /// Without its directory or prefix.
    pub name: String,
    /// Its size, before any deduplication.
    pub bytes: u64,
    /// The time in its name.
    pub started: Timestamp,
    /// In a repository, a backup can lose a volume and keep its name.
    pub kind: Kind,
}

/// Recognizes one cluster's scheduled backups among other files or objects.
#[derive(Debug, Clone)]
pub struct Names {
    /// How all their names begin.
    pub prefix: String,
}

impl Names {
    /// Clusters can have the same name, but not the same CA.
    pub fn of_cluster(ca_pem: &str) -> Self {
        let hash = Sha256::digest(ca_pem);
        let cluster: String = hash[..4].iter().map(|byte| format!("{byte:02x}")).collect();
        Self { prefix: format!("trellis-{cluster}-") }
    }

    /// The name of the backup that starts at `time`.
    pub fn name(&self, time: Timestamp, kind: Kind) -> String {
        let suffix = if kind == Kind::Incomplete { INCOMPLETE } else { COMPLETE };
        format!("{}{}{suffix}", self.prefix, time.strftime(TIME_FORMAT))
    }

    /// `None` if the name is not one of this cluster's.
    pub fn kind_of(&self, name: &str) -> Option<Kind> {
        self.parse(name).map(|(_, kind)| kind)
    }

    /// The inverse of [`Self::name`].
    pub fn parse(&self, name: &str) -> Option<(Timestamp, Kind)> {
        let rest = name.strip_prefix(&self.prefix)?;
        let (time, suffix) = rest.split_at(rest.find('.')?);
        let started = TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?).ok()?;
        let kind = match suffix {
            COMPLETE => Kind::Complete,
            INCOMPLETE => Kind::Incomplete,
            _ => {
                let process = suffix.strip_prefix(".backup.")?.strip_suffix(".partial")?;
                process.parse::<u32>().is_ok().then_some(Kind::Partial)?
            }
        };
        Some((started, kind))
    }

    /// `None` for a partial file, and for whatever is not a backup of this cluster.
    pub fn stored(&self, name: String, bytes: u64) -> Option<Stored> {
        let (started, kind) = self.parse(&name).filter(|(_, kind)| *kind != Kind::Partial)?;
        Some(Stored { name, bytes, started, kind })
    }

    /// The names to delete, oldest first.
    ///
    /// Keeps `keep` backups of the kind that was just `written`, which counts as the newest even if the clock went
    /// back. An incomplete backup never displaces a complete one, and goes when `keep` complete ones are newer.
    pub fn expired(&self, mut listed: Vec<Stored>, written: &str, retention: Retention) -> Vec<String> {
        let Some(written_kind) = self.kind_of(written) else { return Vec::new() };
        listed.sort_by(|one, other| one.name.cmp(&other.name));
        // A name on two pages of a listing would be both kept and deleted.
        listed.dedup_by(|one, other| one.name == other.name);
        let (mut kept, mut expired) = (1, Vec::new());
        for Stored { name, started, kind, .. } in listed.into_iter().rev() {
            let superseded = kind == written_kind || (kind, written_kind) == (Kind::Incomplete, Kind::Complete);
            if name == written || !superseded || retention.exempts(started) {
                continue;
            }
            if kept >= retention.keep {
                expired.push(name);
            } else if kind == written_kind {
                kept += 1;
            }
        }
        expired.reverse();
        expired
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn retention_deletes_only_this_clusters_older_backups() {
        let (ours, theirs) = (Names::of_cluster("our CA"), Names::of_cluster("their CA"));
        let at = |second| Timestamp::from_second(second).unwrap();
        let oldest = ours.name(at(1), Kind::Complete);
        let foreign = [
            theirs.name(at(1), Kind::Complete),
            format!("{oldest}.keep"),
            format!("copies/{oldest}"),
            format!("{}notes.backup", ours.prefix),
            "home.backup".to_owned(),
        ];
        let mut stored = vec![oldest];
        let mut step = |second, kind| {
            let written = ours.name(at(second), kind);
            stored.push(written.clone());
            let retention = Retention { keep: 2, exempt_until: None };
            let files = [&stored[..], &foreign, &stored].concat();
            let listed = files.into_iter().filter_map(|name| ours.stored(name, 0)).collect();
            let expired = ours.expired(listed, &written, retention);
            assert!(expired.iter().all(|name| stored.contains(name)), "{expired:?}");
            stored.retain(|name| !expired.contains(name));
            stored.iter().map(|name| name.rsplit_once("T00000").unwrap().1.replace(".backup", "")).collect::<Vec<_>>()
        };
        assert_eq!(step(2, Kind::Complete), ["1Z", "2Z"]);
        step(3, Kind::Incomplete);
        step(4, Kind::Incomplete);
        assert_eq!(step(5, Kind::Incomplete), ["1Z", "2Z", "4Z.incomplete", "5Z.incomplete"]);
        assert_eq!(step(6, Kind::Complete), ["2Z", "4Z.incomplete", "5Z.incomplete", "6Z"]);
        assert_eq!(step(7, Kind::Complete), ["6Z", "7Z"]);
        assert_eq!(step(0, Kind::Complete), ["7Z", "0Z"], "the clock went back");
    }

    #[test]
    fn neither_the_last_complete_backup_nor_an_exempt_one_makes_room() {
        let names = Names::of_cluster("our CA");
        let backup = |(second, kind)| names.stored(names.name(Timestamp::from_second(second).unwrap(), kind), 0);
        let kinds = [(4, Kind::Incomplete), (3, Kind::Complete), (2, Kind::Complete), (1, Kind::Complete)];
        let listed = kinds.into_iter().filter_map(backup).collect();
        let expirable = Retention { keep: 7, exempt_until: Some(1) }.expirable(listed);
        assert_eq!(expirable.iter().map(|backup| backup.started.as_second()).collect::<Vec<_>>(), [2, 4]);
    }

    #[test]
    fn backups_from_before_a_restore_stay_while_later_ones_rotate() {
        let names = Names::of_cluster("our CA");
        let name = |second| names.name(Timestamp::from_second(second).unwrap(), Kind::Complete);
        let retention = Retention { keep: 2, exempt_until: Some(20) };
        let listed = (1..=23).filter_map(|second| names.stored(name(second), 0)).collect();
        assert_eq!(names.expired(listed, &name(23), retention), [name(21)]);
    }
}
