//! Reads one Namespace from the snapshot that a client sends.

use std::io::Read;

use trellis_apiserver::ops::{ApiError, Sealer};
use trellis_apiserver::{keys, names};
use trellis_model::Resource;
use trellis_proto::api::NamespaceRestoreOptions;
use trellis_proto::pki::Key;
use trellis_store::Store;
use trellis_store::snapshot::read_selected;

use super::contents::Contents;

const MAX_SNAPSHOT_BYTES: u64 = 4 << 30;
const MAX_LISTED: usize = 20;
/// Their objects describe the cluster's present members, nodes and keys.
const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];

/// Blocks. `level` is the cluster's feature level.
pub(super) fn read(snapshot: impl Read, options: &NamespaceRestoreOptions, level: u32) -> Result<Contents, ApiError> {
    let name = options.namespace.as_str();
    let (store, mut input) = (Store::default(), snapshot.take(MAX_SNAPSHOT_BYTES));
    let state =
        read_selected(&mut input, store.history_limits(), |key| key.namespace.is_empty() || key.namespace == name);
    store.replace(state.map_err(|error| match input.limit() {
        0 => ApiError::BadRequest(format!("the backup's objects exceed the limit of {MAX_SNAPSHOT_BYTES} bytes")),
        _ => ApiError::BadRequest(format!("cannot read the backup's objects: {error}")),
    })?);
    if SYSTEM_NAMESPACES.contains(&name) {
        let why = format!("{name} is a system Namespace, and is only restored with the whole cluster");
        return Err(ApiError::BadRequest(why));
    }
    if store.feature_level() > level {
        return Err(ApiError::Precondition(format!(
            "the backup has feature level {}, but the cluster is at level {level}; upgrade the cluster first",
            store.feature_level()
        )));
    }
    let key = Key::from_hex(&options.key_encryption_key);
    let sealer = Sealer::new(key.map_err(|_| ApiError::BadRequest("the backup's encryption key is invalid".into()))?);
    // The backup may have been taken during a rotation.
    keys::open_keys(&store, &sealer, names::PREVIOUS_ENCRYPTION_KEY)?.into_iter().for_each(|key| sealer.add(key));
    let mut contents = Contents::read(&store, &sealer, name)?;
    if let Some(namespace) = &mut contents.namespace {
        // The backup may have been taken during a restore.
        super::pause::annotate(namespace, None);
    }
    match &contents.namespace {
        None => Err(ApiError::BadRequest(format!("the backup has no Namespace {name:?}; {}", choices(&contents)))),
        Some(namespace) if namespace.meta().deletion_timestamp.is_some() => Err(ApiError::BadRequest(format!(
            "Namespace {name} was already being deleted when the backup was taken; use an earlier backup"
        ))),
        Some(_) => Ok(contents),
    }
}

fn choices(contents: &Contents) -> String {
    let keys = contents.cluster.keys().filter(|key| key.group.is_empty() && key.kind == Resource::Namespace.name());
    let names: Vec<&str> = keys.map(|key| key.name.as_str()).filter(|name| !SYSTEM_NAMESPACES.contains(name)).collect();
    if names.len() > MAX_LISTED {
        return format!("it has {} and {} more", names[..MAX_LISTED].join(", "), names.len() - MAX_LISTED);
    }
    format!("it has {}", names.join(", "))
}
