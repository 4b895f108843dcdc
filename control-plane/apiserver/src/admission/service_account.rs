//! A new Pod gets the name, the image pull Secrets and a token of its ServiceAccount.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use rand::RngExt as _;
use trellis_model::k8s_openapi::api::core::v1::{
    ConfigMapProjection, Container, DownwardAPIProjection, DownwardAPIVolumeFile, KeyToPath, ObjectFieldSelector,
    PodSpec, ProjectedVolumeSource, ServiceAccount, ServiceAccountTokenProjection, Volume, VolumeMount,
    VolumeProjection,
};
use trellis_model::service_account::{DEFAULT, ROOT_CA_CONFIG_MAP, ROOT_CA_KEY, name_of};
use trellis_model::{AnyObject, Resource, Subresource};
use trellis_store::Store;

use super::{Plugin, Request, parse, stored};
use crate::encode::key_of;
use crate::error::ApiError;

const VOLUME_PREFIX: &str = "kube-api-access-";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Kubernetes' value for this volume.
const TOKEN_SECONDS: i64 = 3607;

pub(super) struct ServiceAccounts;

/// The account, unless it sets nothing for its Pods. Most do not, and need not be decoded.
fn account_with_pod_settings(store: &Store, namespace: &str, name: &str) -> Result<Option<ServiceAccount>, ApiError> {
    static FIELDS: LazyLock<[Finder<'static>; 2]> =
        LazyLock::new(|| ["\"automountServiceAccountToken\"", "\"imagePullSecrets\""].map(Finder::new));
    let Some(account) = store.get(&key_of(Resource::ServiceAccount, namespace, name)) else { return Ok(None) };
    let json = &account.object.json;
    if FIELDS.iter().any(|field| field.find(json).is_some()) { parse(json).map(Some) } else { Ok(None) }
}

fn wants_token(spec: &PodSpec, account: Option<&ServiceAccount>) -> bool {
    spec.automount_service_account_token.or(account.and_then(|a| a.automount_service_account_token)) != Some(false)
}

fn containers_mut(spec: &mut PodSpec) -> impl Iterator<Item = &mut Container> {
    spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten())
}

fn token_volume(name: String) -> Volume {
    let token = ServiceAccountTokenProjection {
        path: "token".into(),
        expiration_seconds: Some(TOKEN_SECONDS),
        ..Default::default()
    };
    let items = Some(vec![KeyToPath { key: ROOT_CA_KEY.into(), path: ROOT_CA_KEY.into(), ..Default::default() }]);
    let root_ca = ConfigMapProjection { name: ROOT_CA_CONFIG_MAP.into(), items, optional: None };
    let field_ref =
        Some(ObjectFieldSelector { api_version: Some("v1".into()), field_path: "metadata.namespace".into() });
    let namespace = DownwardAPIVolumeFile { path: "namespace".into(), field_ref, ..Default::default() };
    let sources = vec![
        VolumeProjection { service_account_token: Some(token), ..Default::default() },
        VolumeProjection { config_map: Some(root_ca), ..Default::default() },
        VolumeProjection {
            downward_api: Some(DownwardAPIProjection { items: Some(vec![namespace]) }),
            ..Default::default()
        },
    ];
    let projected =
        Some(ProjectedVolumeSource { default_mode: Some(0o644), sources: Some(sources), default_user: None });
    Volume { name, projected, ..Volume::default() }
}

fn random_volume_name() -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut rng = rand::rng();
    VOLUME_PREFIX.chars().chain((0..5).map(|_| char::from(LETTERS[rng.random_range(..LETTERS.len())]))).collect()
}

/// Mounts the token in each container that has nothing else at its path. A copy of another Pod has the volume already.
fn mount_token(spec: &mut PodSpec) {
    let present = spec.volumes.iter().flatten().find(|volume| volume.name.starts_with(VOLUME_PREFIX));
    let (is_new, name) = (present.is_none(), present.map_or_else(random_volume_name, |volume| volume.name.clone()));
    let mut is_mounted = false;
    for container in containers_mut(spec) {
        let mounts = container.volume_mounts.get_or_insert_default();
        if !mounts.iter().any(|mount| mount.mount_path.trim_end_matches('/') == MOUNT_PATH) {
            let (name, mount_path) = (name.clone(), MOUNT_PATH.to_owned());
            mounts.push(VolumeMount { name, mount_path, read_only: Some(true), ..VolumeMount::default() });
            is_mounted = true;
        }
    }
    if is_new && is_mounted {
        spec.volumes.get_or_insert_default().push(token_volume(name));
    }
}

/// Gives `new` the injected entry of `old`, at the same position.
fn keep_entry<T: Clone + PartialEq>(new: &mut Option<Vec<T>>, old: &Option<Vec<T>>, is_injected: impl Fn(&T) -> bool) {
    let Some((at, entry)) = old.iter().flatten().enumerate().find(|(_, entry)| is_injected(entry)) else { return };
    let list = new.get_or_insert_default();
    list.retain(|other| other != entry);
    // A changed entry stays as it is, for validation to refuse.
    if !list.iter().any(is_injected) {
        list.insert(at.min(list.len()), entry.clone());
    }
}

/// These fields are immutable, so an update from the Pod's original manifest keeps what was added to it.
fn keep_injected(spec: &mut PodSpec, old: &PodSpec) {
    if spec.image_pull_secrets.is_none() {
        spec.image_pull_secrets.clone_from(&old.image_pull_secrets);
    }
    if name_of(spec) == name_of(old) {
        spec.service_account_name.clone_from(&old.service_account_name);
        spec.service_account.clone_from(&old.service_account);
    }
    keep_entry(&mut spec.volumes, &old.volumes, |volume| volume.name.starts_with(VOLUME_PREFIX));
    for (container, old) in containers_mut(spec).zip(old.containers.iter().chain(old.init_containers.iter().flatten()))
    {
        keep_entry(&mut container.volume_mounts, &old.volume_mounts, |mount| mount.mount_path == MOUNT_PATH);
    }
}

impl Plugin for ServiceAccounts {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), Subresource::Main) = (object, request.subresource) else { return Ok(()) };
        let Some(spec) = pod.spec.as_mut() else { return Ok(()) };
        if let Some(AnyObject::Pod(old)) = request.old {
            old.spec.iter().for_each(|old| keep_injected(spec, old));
            return Ok(());
        }
        let name = name_of(spec).to_owned();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let account = account_with_pod_settings(request.store, namespace, &name)?;
        (spec.service_account_name, spec.service_account) = (Some(name.clone()), Some(name));
        if wants_token(spec, account.as_ref()) {
            mount_token(spec);
        }
        if spec.image_pull_secrets.is_none() {
            let mut secrets = account.and_then(|a| a.image_pull_secrets).unwrap_or_default();
            secrets.retain(|secret| !secret.name.is_empty());
            spec.image_pull_secrets = Some(secrets).filter(|secrets| !secrets.is_empty());
        }
        Ok(())
    }

    /// Kubernetes rejects a Pod whose ServiceAccount is missing. Release 0.1 ran it, so it is a warning here.
    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), None) = (object, request.old) else { return Ok(()) };
        let Some(spec) = &pod.spec else { return Ok(()) };
        let name = name_of(spec);
        // Only a Pod that names an account or asks for a token is likely to miss one.
        if name == DEFAULT && spec.automount_service_account_token != Some(true) {
            return Ok(());
        }
        let account = stored::<ServiceAccount>(request.store, object.namespace(), name)?;
        if account.is_none() && name != DEFAULT {
            warnings.push(format!("spec.serviceAccountName: serviceaccount {name:?} not found"));
        }
        Ok(())
    }
}
