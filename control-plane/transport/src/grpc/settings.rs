//! The ClusterSettings service.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::{self, Caller};
use trellis_apiserver::ops::{ApiError, Backend, now_millis};
use trellis_apiserver::{dual_stack, settings, virtual_ips};
use trellis_management::backup;
use trellis_model::s3;
use trellis_model::settings::{
    API_ADDRESS, BACKUP_DESTINATION, BACKUP_S3_COPY, BACKUP_S3_ENDPOINT, BACKUP_S3_REGION, BACKUP_S3_SECRET,
    BUILTIN_LOAD_BALANCER, BackupDestination, IPV6, LOAD_BALANCER_POOL, NODE_MONITOR_GRACE_PERIOD, Settings, oidc,
};
use trellis_proto::api;
use trellis_proto::api::cluster_settings_server::ClusterSettings;
use trellis_proto::identity::Identity;
use trellis_store::raft::Consensus;
use trellis_store::{Command, Op, Outcome};

use super::status::status;
use crate::limits::{Limits, forbidden};

/// A leader below this level would ignore the settings.
const FEATURE_LEVEL: u32 = 2;
/// An older member would refuse the ID tokens that the others accept.
const OIDC_FEATURE_LEVEL: u32 = 4;
const BACKUP_PREFIX: &str = "backup-";
/// The settings that were added later, each with the first level whose leaders act on it.
const LATER_SETTINGS: &[(&str, u32)] = &[
    (NODE_MONITOR_GRACE_PERIOD.name, 3),
    (BACKUP_S3_ENDPOINT.name, backup::S3_FEATURE_LEVEL),
    (BACKUP_S3_REGION.name, backup::S3_FEATURE_LEVEL),
    (BACKUP_S3_SECRET.name, backup::S3_FEATURE_LEVEL),
    (BACKUP_S3_COPY.name, backup::TRIGGER_AND_COPY_FEATURE_LEVEL),
    (trellis_model::settings::BACKUP_STALL_TIMEOUT.name, backup::SAFEGUARDS_FEATURE_LEVEL),
    (BUILTIN_LOAD_BALANCER.name, 4),
    (LOAD_BALANCER_POOL.name, 4),
    (API_ADDRESS.name, 4),
    (trellis_model::settings::ADJUST_HOST_NETWORK.name, trellis_model::forwarding::FEATURE_LEVEL),
    (trellis_model::settings::PATH_PROBES.name, trellis_model::forwarding::PROBE_SETTING_FEATURE_LEVEL),
    (trellis_model::settings::VOLUME_TRASH_TTL.name, trellis_model::storage::trash::FEATURE_LEVEL),
    (trellis_model::settings::IMAGE_SHARING.name, trellis_management::images::FEATURE_LEVEL),
    (trellis_model::settings::SPARE_IMAGES.name, trellis_management::images::FEATURE_LEVEL),
    (trellis_model::settings::RESET_LOST_CONNECTIONS.name, trellis_model::lost_pods::FEATURE_LEVEL),
    (IPV6.name, trellis_model::dual_stack::FEATURE_LEVEL),
];

/// The level that a change needs beyond [`FEATURE_LEVEL`], if any.
fn required_level(change: &api::SettingChange) -> Option<u32> {
    let value = change.value.as_ref()?;
    // An older leader would write to its own disk instead, and report success.
    if change.name == BACKUP_DESTINATION.name && value.starts_with(s3::SCHEME) {
        return Some(backup::S3_FEATURE_LEVEL);
    }
    if change.name == BACKUP_DESTINATION.name && value.starts_with("restic:") {
        return Some(backup::RESTIC_FEATURE_LEVEL);
    }
    // An older leader would use the default, and delete backups.
    if change.name == trellis_model::settings::BACKUP_RETENTION.name && value == "off" {
        return Some(backup::SAFEGUARDS_FEATURE_LEVEL);
    }
    if change.name.starts_with(oidc::NAME_PREFIX) {
        return Some(OIDC_FEATURE_LEVEL);
    }
    LATER_SETTINGS.iter().find(|(name, _)| *name == change.name).map(|(_, level)| *level)
}

/// The level from which a setting can be changed, for the reference page.
#[cfg(test)]
pub(super) fn first_level(name: &str) -> u32 {
    let change = api::SettingChange { name: name.to_owned(), value: Some(String::new()) };
    required_level(&change).unwrap_or(if name.starts_with(BACKUP_PREFIX) {
        backup::FEATURE_LEVEL
    } else {
        FEATURE_LEVEL
    })
}

/// The service.
#[derive(Debug, Clone)]
pub struct SettingsService {
    consensus: Consensus,
    limits: Limits,
}

impl SettingsService {
    /// On this member.
    pub fn new(consensus: Consensus, limits: Limits) -> Self {
        Self { consensus, limits }
    }

    async fn catch_up(&self) -> Result<(), Status> {
        self.consensus.read_barrier().await.map_err(|error| status(error.into()))
    }

    /// These settings decide where the cluster's keys are written, and under which passphrase.
    fn check_backup_change(&self, caller: &Caller, changes: &[api::SettingChange]) -> Result<(), Status> {
        if !matches!(caller, Caller::Peer(Identity::Admin(_))) {
            return Err(forbidden(caller, "changing the settings of scheduled backups"));
        }
        if self.consensus.store().feature_level() < backup::FEATURE_LEVEL {
            let why = "backups cannot be scheduled until every control-plane member has been upgraded";
            return Err(status(ApiError::Precondition(why.to_owned())));
        }
        let after = self.settings_after(changes);
        let is_file =
            matches!(after.get(&BACKUP_DESTINATION), BackupDestination::Auto | BackupDestination::Directory(_));
        if after.get(&BACKUP_S3_COPY).is_some() && !is_file {
            let why = "backup-s3-copy uploads a local file, so backup-directory must be auto or a directory";
            return Err(status(ApiError::BadRequest(why.to_owned())));
        }
        Ok(())
    }

    /// Whoever changes these settings can log in as any user.
    fn check_oidc_changes(&self, caller: &Caller, changes: &[api::SettingChange]) -> Result<(), Status> {
        if !caller.is_trusted() {
            return Err(forbidden(caller, "changing the settings of OpenID Connect"));
        }
        auth::oidc::check_settings(self.consensus.store(), &self.settings_after(changes)).map_err(status)
    }

    fn settings_after(&self, changes: &[api::SettingChange]) -> Settings {
        let before = settings::read(self.consensus.store());
        let after = trellis_model::settings::ALL.iter().filter_map(|setting| {
            let change = changes.iter().find(|change| change.name == setting.name());
            let value = change.map_or(before.text(setting.name()), |change| change.value.as_deref())?;
            Some((setting.name().to_owned(), value.to_owned()))
        });
        after.collect()
    }

    fn reply(&self) -> Response<api::SettingsReply> {
        let values = settings::read(self.consensus.store());
        let settings = trellis_model::settings::ALL.iter().map(|setting| api::ClusterSetting {
            name: setting.name().to_owned(),
            value: values.text(setting.name()).unwrap_or(setting.default()).to_owned(),
            default_value: setting.default().to_owned(),
            description: setting.help().to_owned(),
        });
        Response::new(api::SettingsReply { settings: settings.collect() })
    }
}

#[trellis_grpc_service::implement]
impl ClusterSettings for SettingsService {
    async fn list(&self, request: Request<api::ListSettingsRequest>) -> Result<Response<api::SettingsReply>, Status> {
        let (_, _permit) = self.limits.call(&request)?;
        if !request.get_ref().stale {
            self.catch_up().await?;
        }
        Ok(self.reply())
    }

    async fn update(
        &self,
        request: Request<api::UpdateSettingsRequest>,
    ) -> Result<Response<api::SettingsReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "changing cluster settings")?;
        let changes = request.into_inner().changes;
        let mut ops =
            settings::update(changes.iter().map(|c| (c.name.as_str(), c.value.as_deref()))).map_err(status)?;
        self.catch_up().await?;
        if self.consensus.store().feature_level() < FEATURE_LEVEL {
            let why = "cluster settings cannot be changed until every control-plane member has been upgraded";
            return Err(status(ApiError::Precondition(why.to_owned())));
        }
        for change in &changes {
            if let Some(level) = required_level(change)
                && self.consensus.store().feature_level() < level
            {
                let name = &change.name;
                let why = format!(
                    "{name} needs feature level {level}; upgrade every control-plane member, and finalize the upgrade"
                );
                return Err(status(ApiError::Precondition(why)));
            }
        }
        if changes.iter().any(|change| change.name.starts_with(BACKUP_PREFIX)) {
            self.check_backup_change(&caller, &changes)?;
        }
        if changes.iter().any(|change| change.name.starts_with(oidc::NAME_PREFIX)) {
            self.check_oidc_changes(&caller, &changes)?;
        }
        // `ops` has one operation for each change so far. This setting is stored as resolved, and only once.
        if let Some(i) = changes.iter().position(|change| change.name == IPV6.name) {
            ops.remove(i);
            ops.extend(dual_stack::change(self.consensus.store(), changes[i].value.as_deref()).map_err(status)?);
        }
        // Deleting a key that does not exist would fail the transaction.
        ops.retain(|op| !matches!(op, Op::SysDelete { key, .. } if self.consensus.store().sys_get(key).is_none()));
        if !ops.is_empty() {
            if changes.iter().any(|change| [LOAD_BALANCER_POOL.name, API_ADDRESS.name].contains(&change.name.as_str()))
            {
                let store = self.consensus.store();
                ops.extend(virtual_ips::guard_settings(store));
                virtual_ips::check_settings(store, &self.settings_after(&changes)).map_err(status)?;
            }
            let proposed = Backend::propose(&self.consensus, Command::new(now_millis(), ops)).await;
            match proposed.map_err(status)? {
                Outcome::Done { .. } => tracing::info!(%caller, ?changes, "changed cluster settings"),
                Outcome::Failed { .. } => {
                    let why = "the settings or a virtual IP changed during the request; try again";
                    return Err(status(ApiError::Precondition(why.to_owned())));
                }
                other => return Err(status(ApiError::Internal(format!("cannot store the settings: {other:?}")))),
            }
            self.catch_up().await?;
        }
        Ok(self.reply())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_settings_and_destinations_need_their_feature_level() {
        for (name, value, level) in [
            ("backup-directory", Some("s3://bucket/home"), Some(4)),
            ("backup-directory", Some("/mnt/backups"), None),
            ("backup-directory", Some("restic:/mnt/backups"), Some(8)),
            ("backup-s3-endpoint", Some("https://s3.example"), Some(4)),
            ("backup-s3-endpoint", None, None),
            ("backup-retention", Some("off"), Some(9)),
            ("backup-retention", Some("3"), None),
            ("api-address", Some("192.0.2.9"), Some(4)),
            ("ipv6", Some("auto"), Some(9)),
            ("oidc-client-id", Some("trellis"), Some(4)),
        ] {
            assert_eq!(required_level(&api::SettingChange { name: name.into(), value: value.map(Into::into) }), level);
        }
    }
}
