//! The ClusterSettings service.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::{self, Caller};
use trellis_apiserver::ops::{ApiError, Backend, now_millis};
use trellis_apiserver::{dual_stack, settings, virtual_ips};
use trellis_model::settings::{
    API_ADDRESS, BACKUP_DESTINATION, BACKUP_S3_COPY, BackupDestination, IPV6, LOAD_BALANCER_POOL, Settings, oidc,
};
use trellis_proto::api;
use trellis_proto::api::cluster_settings_server::ClusterSettings;
use trellis_proto::identity::Identity;
use trellis_store::raft::Consensus;
use trellis_store::{Command, Op, Outcome};

use super::status::status;
use crate::limits::{Limits, forbidden};

const BACKUP_PREFIX: &str = "backup-";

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
