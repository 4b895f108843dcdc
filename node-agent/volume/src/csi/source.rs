//! Reads from the API what a driver is told about a volume, and whether this node may use it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod, Secret, SecretReference, Volume,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, TokenRequest, VolumeAttachment};
use serde_json::{Value, json};
use trellis_client::node::{objects, token_request};
use trellis_model::storage::{self, csi};
use trellis_model::{backup, node_loss, service_account};
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::client::Connection;
use trellis_proto::csi::node::volume_capability::{Access, Mount};
use trellis_proto::csi::node::{AccessMode, NodeFeature, VolumeCapability};
use trellis_proto::csi::{attachment_name, digest};

use super::CsiError;
use super::mounter::Parameters;
use super::plugin::Plugin;
use super::record::{Publication, VolumeId};
use crate::persistent::{MountError, bound_volume};

const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// One CSI volume of a Pod, as the API has it now.
pub(super) struct Source {
    pub id: VolumeId,
    /// An inline volume is converted to this form.
    pub spec: CSIPersistentVolumeSource,
    pub persistent: Option<(PersistentVolumeClaim, PersistentVolume)>,
    pub driver: Option<CSIDriver>,
    read_only: bool,
}

/// The control plane's consent to the use of a volume on this node.
#[derive(Default)]
pub(super) struct Permission {
    pub epoch: String,
    publish_context: BTreeMap<String, String>,
}

impl Source {
    pub async fn read(conn: &Connection, pod: &Pod, volume: &Volume) -> Result<Self, CsiError> {
        let mut source = match storage::claim_name(pod, volume) {
            Some(claim) => Self::persistent(pod, bound_volume(conn, pod, volume, &claim).await?)?,
            None => Self::inline(pod, volume)?,
        };
        source.driver = objects::<CSIDriver>(conn, "").get_opt(&source.id.driver).await?;
        let mode = if source.id.is_inline { "Ephemeral" } else { "Persistent" };
        let modes = source.driver.as_ref().and_then(|driver| driver.spec.volume_lifecycle_modes.as_ref());
        if !modes.map_or(!source.id.is_inline, |modes| modes.iter().any(|offered| offered == mode)) {
            return Err(CsiError::Lifecycle { driver: source.id.driver, mode });
        }
        Ok(source)
    }

    /// Without a Pod or a claim.
    pub async fn of_transfer(conn: &Connection, volume: PersistentVolume) -> Result<Self, CsiError> {
        let mut source = Self::persistent(&Pod::default(), (PersistentVolumeClaim::default(), volume))?;
        source.read_only = source.spec.read_only == Some(true);
        source.driver = objects::<CSIDriver>(conn, "").get_opt(&source.id.driver).await?;
        Ok(source)
    }

    /// Keeps Pods off a volume that a restore has yet to fill.
    pub fn refuse_without_data(&self) -> Result<(), CsiError> {
        let Some(volume) = self.volume() else { return Ok(()) };
        if backup::awaits_restore(volume) {
            return Err(MountError::RestorePending(volume.metadata.name.clone().unwrap_or_default()).into());
        }
        if backup::is_placeholder(volume) { Err(CsiError::NeverRestored) } else { Ok(()) }
    }

    pub fn needs_tokens(&self) -> bool {
        let requests = self.driver.as_ref().and_then(|driver| driver.spec.token_requests.as_ref());
        requests.is_some_and(|requests| !requests.is_empty())
    }

    fn persistent(pod: &Pod, (claim, volume): (PersistentVolumeClaim, PersistentVolume)) -> Result<Self, CsiError> {
        let spec = csi::source(&volume).ok_or(CsiError::NotCsi)?.clone();
        if csi::is_block(&volume) {
            return Err(MountError::Block.into());
        }
        // Volumes of the Pod that name the same claim share one mount.
        let mut uses = storage::claims_of(pod).filter(|(_, name)| Some(name) == claim.metadata.name.as_ref());
        let only_reads =
            uses.all(|(used, _)| used.persistent_volume_claim.as_ref().is_some_and(|c| c.read_only == Some(true)));
        let read_only = only_reads || spec.read_only == Some(true);
        let id = VolumeId { driver: spec.driver.clone(), handle: spec.volume_handle.clone(), is_inline: false };
        Ok(Self { id, spec, persistent: Some((claim, volume)), driver: None, read_only })
    }

    fn inline(pod: &Pod, volume: &Volume) -> Result<Self, CsiError> {
        let inline = volume.csi.clone().ok_or(CsiError::NotCsi)?;
        let handle = format!("csi-{}", digest(&[pod.metadata.uid.as_deref().unwrap_or_default(), &volume.name]));
        let secret = inline
            .node_publish_secret_ref
            .map(|secret| SecretReference { name: Some(secret.name), namespace: pod.metadata.namespace.clone() });
        let spec = CSIPersistentVolumeSource {
            fs_type: inline.fs_type,
            volume_attributes: inline.volume_attributes,
            node_publish_secret_ref: secret,
            ..CSIPersistentVolumeSource::default()
        };
        let id = VolumeId { driver: inline.driver, handle, is_inline: true };
        Ok(Self { id, spec, persistent: None, driver: None, read_only: inline.read_only == Some(true) })
    }

    pub fn volume(&self) -> Option<&PersistentVolume> {
        self.persistent.as_ref().map(|(_, volume)| volume)
    }

    pub(crate) fn access_modes(&self) -> &[String] {
        self.volume().and_then(|volume| volume.spec.as_ref()?.access_modes.as_deref()).unwrap_or_default()
    }

    pub(crate) fn is_once_pod(&self) -> bool {
        self.access_modes().iter().any(|mode| mode == "ReadWriteOncePod")
    }

    pub(crate) fn publication(&self, pod: &Pod, volume: &Volume) -> Publication {
        let persistent_name = self.volume().and_then(|volume| volume.metadata.name.clone());
        Publication {
            pod: pod.metadata.uid.clone().unwrap_or_default(),
            name: volume.name.clone(),
            directory: persistent_name.unwrap_or_else(|| volume.name.clone()),
            fence_seconds: node_loss::fence_after(&pod.metadata).and_then(|after| after.as_secs().try_into().ok()),
            ..Publication::default()
        }
    }

    pub async fn permission(&self, conn: &Connection, node: &str) -> Result<Permission, CsiError> {
        let mut permission = Permission::default();
        let Some(volume) = self.volume() else { return Ok(permission) };
        match csi::Assignment::of(volume) {
            Some(assignment) if assignment.node != node => return Err(CsiError::AssignedElsewhere(assignment.node)),
            Some(assignment) => permission.epoch = format!("{}/", assignment.id),
            None if csi::is_single_node(volume) => return Err(CsiError::Unassigned),
            None => {}
        }
        if !csi::requires_attach(self.driver.as_ref()) {
            return Ok(permission);
        }
        let (driver, name) = (self.id.driver.clone(), attachment_name(&self.id.driver, &self.id.handle, node));
        let attachment = objects::<VolumeAttachment>(conn, "").get_opt(&name).await?;
        let attachment = attachment.filter(|found| found.metadata.deletion_timestamp.is_none()).unwrap_or_default();
        let status = attachment.status.unwrap_or_default();
        if !status.attached {
            return Err(match status.attach_error.and_then(|error| error.message) {
                Some(message) => CsiError::AttachFailed { driver, message },
                None => CsiError::NotAttached { driver, attachment: name },
            });
        }
        permission.epoch.push_str(attachment.metadata.uid.as_deref().unwrap_or_default());
        permission.publish_context = status.attachment_metadata.unwrap_or_default();
        Ok(permission)
    }

    pub async fn parameters(
        &self,
        conn: &Connection,
        pod: &Pod,
        plugin: &Plugin,
        permission: Permission,
    ) -> Result<Parameters, CsiError> {
        let driver = self.driver.as_ref().map(|driver| driver.spec.clone()).unwrap_or_default();
        let security = pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
        let group = security.fs_group.and_then(|id| u32::try_from(id).ok());
        let delegates_group = plugin.supports(NodeFeature::VolumeMountGroup);
        let mut parameters = Parameters {
            epoch: permission.epoch,
            fs_group: group.filter(|_| !delegates_group && self.takes_fs_group(&driver)),
            trusts_root: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
            ..Parameters::default()
        };
        let Parameters { stage, publish, .. } = &mut parameters;
        stage.volume_capability = Some(self.capability(plugin, group.filter(|_| delegates_group)));
        stage.publish_context = permission.publish_context;
        stage.volume_context = self.spec.volume_attributes.clone().unwrap_or_default();
        if plugin.supports(NodeFeature::StageUnstageVolume) {
            stage.secrets = secrets(conn, self.spec.node_stage_secret_ref.as_ref()).await?;
        }
        publish.volume_capability.clone_from(&stage.volume_capability);
        publish.publish_context.clone_from(&stage.publish_context);
        publish.volume_context.clone_from(&stage.volume_context);
        publish.readonly = self.read_only;
        publish.secrets = secrets(conn, self.spec.node_publish_secret_ref.as_ref()).await?;
        if driver.pod_info_on_mount == Some(true) {
            publish.volume_context.extend(self.pod_info(pod));
        }
        if let Some(requests) = driver.token_requests.filter(|requests| !requests.is_empty()) {
            let place = match driver.service_account_token_in_secrets {
                Some(true) => &mut publish.secrets,
                _ => &mut publish.volume_context,
            };
            place.insert(TOKENS.to_owned(), tokens(conn, pod, &requests).await?);
        }
        Ok(parameters)
    }

    pub fn capability(&self, plugin: &Plugin, mount_group: Option<u32>) -> VolumeCapability {
        let counts_writers = plugin.supports(NodeFeature::SingleNodeMultiWriter);
        let mode = match self.access_modes().first().map(String::as_str) {
            Some("ReadWriteMany") => AccessMode::MultiNodeMultiWriter,
            Some("ReadOnlyMany") => AccessMode::MultiNodeReaderOnly,
            _ if !counts_writers => AccessMode::SingleNodeWriter,
            Some("ReadWriteOncePod") => AccessMode::SingleNodeSingleWriter,
            _ => AccessMode::SingleNodeMultiWriter,
        };
        let mount = Mount {
            fs_type: self.spec.fs_type.clone().unwrap_or_default(),
            mount_flags: self
                .volume()
                .and_then(|volume| volume.spec.as_ref()?.mount_options.clone())
                .unwrap_or_default(),
            volume_mount_group: mount_group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability { mount: Some(mount), access_mode: Some(Access { mode: mode.into() }) }
    }

    fn takes_fs_group(&self, driver: &CSIDriverSpec) -> bool {
        let has_type = self.spec.fs_type.as_ref().is_some_and(|name| !name.is_empty());
        let is_once = self.id.is_inline || self.access_modes().iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        match driver.fs_group_policy.as_deref() {
            _ if self.read_only => false,
            Some("None") => false,
            Some("File") => true,
            _ => has_type && is_once,
        }
    }

    fn pod_info(&self, pod: &Pod) -> [(String, String); 5] {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let info = [
            ("pod.name", text(&pod.metadata.name)),
            ("pod.namespace", text(&pod.metadata.namespace)),
            ("pod.uid", text(&pod.metadata.uid)),
            ("serviceAccount.name", account(pod).to_owned()),
            ("ephemeral", self.id.is_inline.to_string()),
        ];
        info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value))
    }
}

pub(super) async fn secrets(
    conn: &Connection,
    reference: Option<&SecretReference>,
) -> Result<BTreeMap<String, String>, CsiError> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
        return Ok(BTreeMap::new());
    };
    let secret = objects::<Secret>(conn, namespace).get(name).await?;
    let entries = secret.data.into_iter().flatten().map(|(key, value)| match String::from_utf8(value.0) {
        Ok(text) => Ok((key, text)),
        Err(_) => Err(CsiError::BinarySecret { secret: format!("{namespace}/{name}"), key }),
    });
    entries.collect()
}

fn account(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or(service_account::DEFAULT, service_account::name_of)
}

/// A JSON object with the status of a TokenRequest for each audience.
async fn tokens(conn: &Connection, pod: &Pod, requests: &[TokenRequest]) -> Result<String, CsiError> {
    let mut by_audience = BTreeMap::new();
    for TokenRequest { audience, expiration_seconds } in requests {
        let request = token_request(pod, audience, *expiration_seconds);
        let call = conn.call(|channel| async { AccessClient::new(channel).request_token(request.clone()).await });
        let reply = call.await.map_err(|status| CsiError::Token(status.message().to_owned()))?.into_inner();
        let reply: Value = serde_json::from_slice(&reply.json).map_err(|error| CsiError::Token(error.to_string()))?;
        by_audience.insert(audience, reply["status"].clone());
    }
    Ok(json!(by_audience).to_string())
}
