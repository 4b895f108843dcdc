//! What the files of a configMap, secret, downwardAPI or projected volume are. Pure.
use super::VolumeError;
use crate::inputs::{Facts, RefKind, Refs, container_named, field, resource};
use crate::tokens;
use k8s_openapi::api::core::v1::{ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret, Volume};
use std::collections::BTreeMap;
use trellis_model::service_account::{has_private_tokens, token_owner, tokens_in};

/// Kubernetes' defaultMode.
const DEFAULT_MODE: i32 = 0o644;

/// One file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Its bytes.
    pub data: Vec<u8>,
    /// Its permission bits.
    pub mode: u32,
    /// Its user, if that is not the agent's.
    pub owner: Option<u32>,
}

/// Files by path relative to the volume.
pub type Payload = BTreeMap<String, File>;

/// Whether the agent writes the volume's files from objects of the API.
pub(crate) fn is_payload(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// Without `.` and extra slashes.
fn clean(path: &str) -> String {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
}

/// What `volume` holds; `None` for volumes that are no payload.
pub fn of(volume: &Volume, pod: &Pod, refs: &Refs, facts: &Facts) -> Result<Option<Payload>, VolumeError> {
    let name = &volume.name;
    let mut out = Payload::new();
    let mut files = Files { volume: name, refs, out: &mut out };
    if let Some(source) = &volume.config_map {
        let keys = source.items.as_deref();
        files.pick(RefKind::ConfigMap, &source.name, keys, source.default_mode, source.optional == Some(true))?;
    } else if let Some(source) = &volume.secret {
        let secret = source.secret_name.clone().unwrap_or_default();
        let keys = source.items.as_deref();
        files.pick(RefKind::Secret, &secret, keys, source.default_mode, source.optional == Some(true))?;
    } else if let Some(source) = &volume.downward_api {
        files.downward(source.items.as_deref().unwrap_or_default(), pod, facts, source.default_mode)?;
    } else if let Some(projected) = &volume.projected {
        let mode = projected.default_mode;
        for source in projected.sources.iter().flatten() {
            if let Some(s) = &source.config_map {
                files.pick(RefKind::ConfigMap, &s.name, s.items.as_deref(), mode, s.optional == Some(true))?;
            } else if let Some(s) = &source.secret {
                files.pick(RefKind::Secret, &s.name, s.items.as_deref(), mode, s.optional == Some(true))?;
            } else if let Some(s) = &source.downward_api {
                files.downward(s.items.as_deref().unwrap_or_default(), pod, facts, mode)?;
            } else if let Some(s) = &source.service_account_token {
                let issued = refs.secrets.get(&tokens::secret_name(pod)).and_then(|secret| secret.data.as_ref());
                // The file appears once the token is issued.
                if let Some(token) = issued.and_then(|all| all.get(&tokens::secret_key(s))) {
                    files.add(&s.path, token.0.clone(), mode)?;
                }
            } else if source.cluster_trust_bundle.is_some() || source.pod_certificate.is_some() {
                return Err(VolumeError::CertificateProjection(name.clone()));
            }
        }
    } else {
        return Ok(None);
    }
    Ok(Some(out))
}

/// Closes the volume's token files to other users, if the Pod's user or group is known. The writer adds the group's bits.
pub fn restrict_tokens(payload: &mut Payload, volume: &Volume, pod: &Pod) {
    let Some(spec) = pod.spec.as_ref().filter(|spec| has_private_tokens(spec)) else {
        return;
    };
    for token in tokens_in(volume) {
        if let Some(file) = payload.get_mut(&clean(&token.path)) {
            file.mode = 0o600;
            file.owner = token_owner(spec).and_then(|user| u32::try_from(user).ok());
        }
    }
}

struct Files<'a> {
    volume: &'a str,
    refs: &'a Refs,
    out: &'a mut Payload,
}

impl Files<'_> {
    fn pick(
        &mut self,
        kind: RefKind,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: Option<i32>,
        optional: bool,
    ) -> Result<(), VolumeError> {
        let (kind, data) = match kind {
            RefKind::ConfigMap => ("configmap", self.refs.config_maps.get(name).map(|found| config_map_data(found))),
            RefKind::Secret => ("secret", self.refs.secrets.get(name).map(|found| secret_data(found))),
        };
        let data = match data {
            Some(data) => data,
            None if optional => return Ok(()),
            None => return Err(VolumeError::Missing { volume: self.volume.to_owned(), kind, name: name.to_owned() }),
        };
        let Some(items) = items.filter(|items| !items.is_empty()) else {
            for (key, value) in data {
                self.add(&key, value, mode)?;
            }
            return Ok(());
        };
        for item in items {
            match data.get(&item.key) {
                Some(value) => self.add(&item.path, value.clone(), item.mode.or(mode))?,
                None if optional => {}
                None => {
                    return Err(VolumeError::MissingKey {
                        volume: self.volume.to_owned(),
                        kind,
                        name: name.to_owned(),
                        key: item.key.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn downward(
        &mut self,
        items: &[DownwardAPIVolumeFile],
        pod: &Pod,
        facts: &Facts,
        mode: Option<i32>,
    ) -> Result<(), VolumeError> {
        for item in items {
            let value = match (&item.field_ref, &item.resource_field_ref) {
                (Some(r), _) => field(pod, &r.field_path, facts),
                (None, Some(r)) => {
                    let named = r.container_name.as_deref().unwrap_or_default();
                    container_named(pod, named)
                        .and_then(|c| resource(c, &r.resource, r.divisor.as_ref().map(|q| q.0.as_str()), facts))
                }
                (None, None) => None,
            };
            let value = value.ok_or_else(|| VolumeError::MissingKey {
                volume: self.volume.to_owned(),
                kind: "field",
                name: pod.metadata.name.clone().unwrap_or_default(),
                key: item.path.clone(),
            })?;
            self.add(&item.path, value.into_bytes(), item.mode.or(mode))?;
        }
        Ok(())
    }

    fn add(&mut self, path: &str, data: Vec<u8>, mode: Option<i32>) -> Result<(), VolumeError> {
        let cleaned = clean(path);
        let bad = cleaned.is_empty()
            || path.starts_with('/')
            || cleaned.starts_with("..")
            || path.split('/').any(|part| part == "..")
            || path.contains('\0');
        if bad {
            return Err(VolumeError::Path { volume: self.volume.to_owned(), path: path.to_owned() });
        }
        let mode = u32::try_from(mode.unwrap_or(DEFAULT_MODE)).unwrap_or(0o644) & 0o777;
        self.out.insert(cleaned, File { data, mode, owner: None });
        Ok(())
    }
}

fn config_map_data(cm: &ConfigMap) -> BTreeMap<String, Vec<u8>> {
    let text = cm.data.iter().flatten().map(|(k, v)| (k.clone(), v.clone().into_bytes()));
    let binary = cm.binary_data.iter().flatten().map(|(k, v)| (k.clone(), v.0.clone()));
    text.chain(binary).collect()
}

fn secret_data(secret: &Secret) -> BTreeMap<String, Vec<u8>> {
    secret.data.iter().flatten().map(|(k, v)| (k.clone(), v.0.clone())).collect()
}
