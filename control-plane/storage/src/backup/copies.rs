//! Keeps a backup in the default directory on a second machine: the leader sends the file to another member.
//!
//! The file travels and stays encrypted. The receiver treats it as one of its own, with the same name, limits and
//! retention, so it makes no difference later which of the two led.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use jiff::Timestamp;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::settings;
use trellis_backup::destination::Destination;
use trellis_backup::directory::Directory;
use trellis_backup::format::Partial;
use trellis_backup::retention::{Kind, Names, Retention};
use trellis_model::settings::{BACKUP_STALL_TIMEOUT, BackupDestination};
use trellis_proto::api::backup_copies_client::BackupCopiesClient;
use trellis_proto::api::backup_copy_part::Part;
use trellis_proto::api::{BackupCopyHead, BackupCopyPart};
use trellis_proto::client::Connection;
use trellis_proto::tls::{ClientTls, TlsError};
use trellis_store::raft::{Member, MemberStatus};

use super::job::Written;
use super::room::{Content, GuardedFile, Room};
use super::schedule::{MemberCopy, Record};
use super::scheduled::Scheduler;

const CHUNK_BYTES: usize = 256 * 1024;
/// A member that the leader has not heard for this long is asked last.
const SILENT_MILLIS: u64 = 5_000;

/// No other member has taken the file.
#[derive(Debug, thiserror::Error)]
#[error("no other member has a copy of it: {}", .0.join("; "))]
pub(super) struct NoCopy(Vec<String>);

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("the transfer made no progress for {} s", .0.as_secs())]
    Stalled(Duration),
    #[error("cannot read the file: {0}")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Why a member has not stored a copy.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("a copy must begin with the name of one of this cluster's scheduled backups")]
    Name,
    #[error("the copy does not have the announced {0} bytes")]
    Length(u64),
    #[error("cannot store the copy: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl Scheduler {
    /// Returns `None` if this is the only member.
    pub(super) async fn copy_to_member(&self, file: &Written, limit: Duration) -> Result<Option<MemberCopy>, NoCopy> {
        let head = BackupCopyHead { name: file.name.clone(), bytes: file.bytes, has_volume_data: file.volumes() > 0 };
        self.copy_to_one_of(&self.other_voters(), &file.path, head, limit).await
    }

    pub(super) fn other_voters(&self) -> Vec<Member> {
        receivers(self.consensus.members(), self.consensus.id())
    }

    /// Tries the members in their order. Returns `None` if there is none.
    pub(super) async fn copy_to_one_of(
        &self,
        members: &[Member],
        path: &str,
        head: BackupCopyHead,
        limit: Duration,
    ) -> Result<Option<MemberCopy>, NoCopy> {
        let mut failures = Vec::new();
        for member in members {
            match self.send_copy(member, path, head.clone(), limit).await {
                Ok(path) => return Ok(Some(MemberCopy { member: member.name.clone(), path })),
                Err(error) => {
                    tracing::warn!(member = member.name, %error, "cannot copy a backup to another member");
                    failures.push(format!("member {}: {error}", member.name));
                }
            }
        }
        if failures.is_empty() { Ok(None) } else { Err(NoCopy(failures)) }
    }

    /// Returns the path on that member.
    async fn send_copy(
        &self,
        member: &Member,
        path: &str,
        head: BackupCopyHead,
        limit: Duration,
    ) -> Result<String, SendError> {
        let tls = ClientTls::to_member(&self.source.credentials)?.only_member(&member.name);
        let connection = Connection::to_distant_member(format!("https://{}", member.api_address), tls).for_bulk();
        let mut client = BackupCopiesClient::new(connection.chan());
        let (sender, parts) = mpsc::channel(2);
        let feeding = async {
            feed(path, head, sender, limit).await?;
            tokio::time::sleep(limit).await;
            Err(SendError::Stalled(limit))
        };
        tokio::select! {
            reply = client.store(ReceiverStream::new(parts)) => match reply {
                Ok(reply) => Ok(reply.into_inner().path),
                Err(status) => Err(SendError::Refused(status)),
            },
            failed = feeding => failed,
        }
    }

    /// Stores what another member sends, and returns its path.
    pub async fn store_copy(
        &self,
        mut parts: impl Stream<Item = Result<BackupCopyPart, Status>> + Unpin,
    ) -> Result<String, StoreError> {
        // An outdated retention could delete too much.
        self.source.ops.backend().read_barrier().await?;
        let store = self.source.ops.store();
        let settings = settings::read(store);
        let limit = settings.get(&BACKUP_STALL_TIMEOUT);
        let Some(Part::Head(head)) = next_part(&mut parts, limit).await else { return Err(StoreError::Name) };
        let name = head.name.clone();
        let copy = IncomingCopy {
            head,
            directory: self.default_directory(),
            names: self.names(),
            expiry: self.active_retention(&Record::read(store)),
        };
        let (sender, mut chunks) = mpsc::channel(2);
        let writing = tokio::task::spawn_blocking(move || copy.write(std::iter::from_fn(|| chunks.blocking_recv())));
        while let Some(Part::Data(data)) = next_part(&mut parts, limit).await {
            if sender.send(data).await.is_err() {
                break;
            }
        }
        drop(sender);
        let started = writing.await.map_err(io::Error::from)??.as_second();
        let destination = Destination::Directory(self.default_directory());
        let path = destination.path_of(&name);
        // Retention counts the new file as the newest. A run's is, even if the clock went back, but an old backup that
        // is copied again must not displace newer ones.
        let record = Record::read(store);
        let is_of_run = record.running.as_ref().is_some_and(|run| run.started <= started);
        let own = self.list_place(&BackupDestination::Auto, &settings).await;
        if is_of_run || own.is_ok_and(|own| own.iter().all(|backup| backup.started_unix_seconds <= started)) {
            self.prune(destination, &name, None, &record).await;
        }
        Ok(path)
    }
}

/// The other voters, in an order that keeps the copies on one member while it is up.
fn receivers(mut members: Vec<MemberStatus>, own_id: u64) -> Vec<Member> {
    members.retain(|status| status.voter && status.member.id != own_id);
    members.sort_by_key(|status| (status.silent_millis.is_none_or(|millis| millis > SILENT_MILLIS), status.member.id));
    members.into_iter().map(|status| status.member).collect()
}

/// Ends early if the call does, whose reply then has the reason.
async fn feed(
    path: &str,
    head: BackupCopyHead,
    out: mpsc::Sender<BackupCopyPart>,
    limit: Duration,
) -> Result<(), SendError> {
    let mut input = tokio::fs::File::open(path).await?;
    let mut part = Part::Head(head);
    loop {
        let sending = timeout(limit, out.send(BackupCopyPart { part: Some(part) }));
        let is_sent = sending.await.map_err(|_| SendError::Stalled(limit))?.is_ok();
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        if !is_sent || input.read_buf(&mut chunk).await? == 0 {
            return Ok(());
        }
        part = Part::Data(chunk.freeze());
    }
}

/// A stream that breaks or stalls ends like any other. The length of the copy tells them apart.
async fn next_part(
    parts: &mut (impl Stream<Item = Result<BackupCopyPart, Status>> + Unpin),
    limit: Duration,
) -> Option<Part> {
    match timeout(limit, parts.next()).await {
        Ok(Some(Ok(message))) => message.part,
        _ => None,
    }
}

struct IncomingCopy {
    head: BackupCopyHead,
    directory: Directory,
    names: Names,
    expiry: Option<Retention>,
}

impl IncomingCopy {
    /// Blocks. The file gets its name only when all of it is on disk. Returns the backup's time.
    fn write(self, chunks: impl Iterator<Item = Bytes>) -> Result<Timestamp, StoreError> {
        let Self { head, directory, names, expiry } = self;
        let Some((started, Kind::Complete | Kind::Incomplete)) = names.parse(&head.name) else {
            return Err(StoreError::Name);
        };
        let _lock = directory.prepare(&names)?;
        let path = directory.path.join(&head.name);
        // `prepare` recognizes a partial file by this name.
        let partial = Partial::create(&directory.path.join(names.name(started, Kind::Complete)))?;
        let content = Cell::new(if head.has_volume_data { Content::VolumeData } else { Content::Objects });
        let mut room = Room::measure(&directory, partial.file(), &names, expiry)?;
        room.make_for_file(partial.file(), head.bytes, content.get())?;
        let mut out = GuardedFile::new(partial.file(), room, &content);
        let mut missing = head.bytes;
        for chunk in chunks {
            missing = missing.checked_sub(chunk.len() as u64).ok_or(StoreError::Length(head.bytes))?;
            out.write_all(&chunk)?;
        }
        if missing > 0 {
            return Err(StoreError::Length(head.bytes));
        }
        partial.persist(&path)?;
        Ok(started)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_a_whole_backup_of_this_cluster_is_stored_and_only_for_its_owner() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory { path: temporary.path().join("backups"), is_default: true };
        let names = Names::of_cluster("our CA");
        let store = |name: &str, bytes| {
            let head = BackupCopyHead { name: name.to_owned(), bytes, has_volume_data: false };
            let copy = IncomingCopy { head, directory: directory.clone(), names: names.clone(), expiry: None };
            copy.write(["ab", "cd"].into_iter().map(Bytes::from))
        };
        let ours = names.name(Timestamp::UNIX_EPOCH, Kind::Incomplete);
        let theirs = Names::of_cluster("their CA").name(Timestamp::UNIX_EPOCH, Kind::Complete);
        for name in [theirs, format!("../{ours}"), format!("{ours}/x"), String::new()] {
            assert!(matches!(store(&name, 4), Err(StoreError::Name)), "{name}");
        }
        for bytes in [3, 5] {
            assert!(matches!(store(&ours, bytes), Err(StoreError::Length(_))));
        }
        assert!(store(&ours, u64::MAX).unwrap_err().to_string().contains("not enough space"));
        assert!(directory.list().unwrap().is_empty());

        store(&ours, 4).unwrap();
        let path = directory.path.join(ours);
        assert_eq!(fs::read(&path).unwrap(), b"abcd");
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
    }

    #[test]
    fn the_directory_is_locked_while_a_copy_arrives() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = Directory { path: temporary.path().to_owned(), is_default: true };
        let names = Names::of_cluster("our CA");
        let name = names.name(Timestamp::UNIX_EPOCH, Kind::Complete);
        let head = BackupCopyHead { name, bytes: 2, has_volume_data: false };
        let chunks = std::iter::once_with(|| {
            let second_writer = fs::File::open(temporary.path()).unwrap().try_lock();
            assert!(matches!(second_writer, Err(fs::TryLockError::WouldBlock)));
            Bytes::from("ab")
        });
        IncomingCopy { head, directory, names, expiry: None }.write(chunks).unwrap();
    }

    #[test]
    fn the_copy_goes_to_another_voter_and_to_a_silent_one_last() {
        let status = |(id, voter, silent_millis)| MemberStatus {
            member: Member { id, ..Member::default() },
            voter,
            leader: false,
            matched_index: None,
            silent_millis,
        };
        let members =
            [(1, true, Some(60_000)), (2, true, None), (3, true, Some(90)), (4, true, Some(1)), (5, false, Some(1))];
        let ids: Vec<u64> = receivers(members.map(status).into(), 2).iter().map(|member| member.id).collect();
        assert_eq!(ids, [3, 4, 1]);
    }
}
