//! Lists the scheduled backups by looking where they are stored, so the list is also right after a restore.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use tokio::time::timeout;
use trellis_apiserver::settings;
use trellis_backup::retention::Kind;
use trellis_model::settings::{BACKUP_DESTINATION, BACKUP_S3_COPY, BackupDestination, Settings};
use trellis_proto::api::scheduled_backups_client::ScheduledBackupsClient;
use trellis_proto::api::{ListBackupsReply, ListBackupsRequest, StoredBackup};
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;
use trellis_proto::tls::ClientTls;
use trellis_store::raft::Member;

use super::schedule::Record;
use super::scheduled::Scheduler;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// For a bucket, or a directory on a network file system.
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);
/// Keeps the reply within gRPC's message size.
const MAX_BACKUPS: usize = 10_000;

impl Scheduler {
    pub async fn list(&self, request: ListBackupsRequest) -> ListBackupsReply {
        // Without a quorum, this member's settings have to do.
        drop(timeout(stretched(CATCH_UP_TIMEOUT), self.source.ops.backend().read_barrier()).await);
        let settings = settings::read(self.source.ops.store());
        let mut places = places(&settings);
        let mut others: Vec<Member> = self.consensus.members().into_iter().map(|status| status.member).collect();
        others.retain(|member| member.id != self.consensus.id());
        if request.this_member_only {
            places.retain(is_on_member);
            others.clear();
        }
        let own = join_all(places.iter().map(|place| self.list_place(place, &settings)));
        let (own, remote) = tokio::join!(own, join_all(others.iter().map(|member| self.ask(member))));

        let retention_paused = self.retention_pause().unwrap_or_default().to_owned();
        let mut reply = ListBackupsReply { retention_paused, ..ListBackupsReply::default() };
        for (place, listed) in places.iter().zip(own) {
            match (listed, place) {
                (Ok(backups), _) => reply.backups.extend(backups),
                (Err(error), BackupDestination::S3(prefix)) => reply.errors.push(format!("{prefix}: {error:#}")),
                (Err(error), _) => reply.errors.push(format!("member {}: {error:#}", self.member)),
            }
        }
        for (member, answer) in others.iter().zip(remote) {
            match answer {
                Ok(answer) => {
                    reply.backups.extend(answer.backups);
                    reply.errors.extend(answer.errors);
                }
                Err(error) => reply.errors.push(format!("member {}: {error:#}", member.name)),
            }
        }
        reply.backups.sort_by_cached_key(|one| (one.started_unix_seconds, one.member.clone(), one.location.clone()));
        // The default directory may also be configured by its path.
        reply.backups.dedup();
        if reply.backups.len() > MAX_BACKUPS {
            reply.backups.drain(..reply.backups.len() - MAX_BACKUPS);
            reply.errors.push(format!("backups older than the newest {MAX_BACKUPS}: over the limit of a listing"));
        }
        reply
    }

    pub(super) async fn list_place(
        &self,
        place: &BackupDestination,
        settings: &Settings,
    ) -> anyhow::Result<Vec<StoredBackup>> {
        let destination = self.open(place.clone(), settings).await?;
        let _cancel = destination.cancel_on_drop();
        let (names, store) = (self.names(), self.source.ops.store());
        let listing = {
            let destination = destination.clone();
            tokio::task::spawn_blocking(move || destination.list(&names))
        };
        let files = match timeout(LISTING_TIMEOUT, listing).await.ok().context("timed out")?? {
            // This member has never written a backup there.
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };
        let retention = Record::read(store).retention(store, settings);
        let member = if is_on_member(place) { &self.member } else { "" };
        let backups = files.into_iter().map(|file| StoredBackup {
            started_unix_seconds: file.started.as_second(),
            bytes: file.bytes,
            member: member.to_owned(),
            location: destination.path_of(&file.name),
            incomplete: file.kind == Kind::Incomplete,
            exempt_from_retention: retention.exempts(file.started),
        });
        Ok(backups.collect())
    }

    pub(super) async fn ask(&self, member: &Member) -> anyhow::Result<ListBackupsReply> {
        let tls = ClientTls::to_member(&self.source.credentials)?.only_member(&member.name);
        let connection = Connection::to_distant_member(format!("https://{}", member.api_address), tls);
        let mut client = ScheduledBackupsClient::new(connection.chan());
        let call = client.list(ListBackupsRequest { this_member_only: true });
        match timeout(stretched(MEMBER_TIMEOUT), call).await.ok().context("timed out")? {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => anyhow::bail!("it does not answer: {}", status.message()),
        }
    }
}

fn is_on_member(place: &BackupDestination) -> bool {
    match place {
        BackupDestination::Restic(location) => location.starts_with('/'),
        other => !matches!(other, BackupDestination::S3(_)),
    }
}

/// The default directory may have backups from before the setting was changed.
fn places(settings: &Settings) -> Vec<BackupDestination> {
    let mut places = vec![BackupDestination::Auto, settings.get(&BACKUP_DESTINATION)];
    places.dedup();
    places.extend(settings.get(&BACKUP_S3_COPY).map(BackupDestination::S3));
    places
}
