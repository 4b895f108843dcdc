//! Moves Helm's release records to the copy.
//!
//! `helm uninstall`, `upgrade` and `rollback` delete and patch the objects in a record's manifest and hooks, wherever
//! they are. A copied record therefore lists only objects in the copy, in the form that they have there.

use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::ByteString;
use serde_json::Value;
use trellis_model::{AnyObject, Resource, yaml};

use super::super::contents::Contents;
use super::references::{has_host_in, names_namespace};
use super::{Copier, items, pods, remove, why_left_out};

/// Its value is JSON, usually compressed, in base64.
const KEY: &str = "release";
const SECRET_TYPE: &str = "helm.sh/release.v1";
const VALUES: [&str; 2] = ["/config", "/chart/values"];
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const MAX_JSON_BYTES: usize = 16 << 20;
/// The limit of a Secret or ConfigMap.
const MAX_RECORD_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error("its release record cannot be read")]
    Unreadable,
    #[error("its release record exceeds the limit of {0} bytes")]
    TooLarge(usize),
}

/// The encoded release, if Helm stores one in this object.
pub(super) fn record(object: &AnyObject) -> Option<&[u8]> {
    let owner = object.meta().labels.as_ref().and_then(|labels| labels.get("owner"));
    let is_labelled = owner.is_some_and(|owner| owner == "helm");
    match object {
        AnyObject::Secret(secret) if is_labelled || secret.type_.as_deref() == Some(SECRET_TYPE) => {
            Some(&secret.data.as_ref()?.get(KEY)?.0)
        }
        AnyObject::ConfigMap(map) if is_labelled => Some(map.data.as_ref()?.get(KEY)?.as_bytes()),
        _ => None,
    }
}

fn decode(record: &[u8]) -> Result<Value, RecordError> {
    let mut json = STANDARD.decode(record).map_err(|_| RecordError::Unreadable)?;
    if json.starts_with(&GZIP_MAGIC) {
        let compressed = std::mem::take(&mut json);
        let mut reader = GzDecoder::new(&compressed[..]).take(MAX_JSON_BYTES as u64 + 1);
        reader.read_to_end(&mut json).map_err(|_| RecordError::Unreadable)?;
    }
    if json.len() > MAX_JSON_BYTES {
        return Err(RecordError::TooLarge(MAX_JSON_BYTES));
    }
    serde_json::from_slice(&json).ok().filter(Value::is_object).ok_or(RecordError::Unreadable)
}

fn encode(release: &Value) -> Result<String, RecordError> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let compressed = encoder.write_all(release.to_string().as_bytes()).and_then(|()| encoder.finish());
    let record = STANDARD.encode(compressed.map_err(|_| RecordError::Unreadable)?);
    if record.len() > MAX_RECORD_BYTES { Err(RecordError::TooLarge(MAX_RECORD_BYTES)) } else { Ok(record) }
}

/// JSON is YAML, except for some characters that YAML forbids or takes for line breaks.
fn push_document(text: &mut String, object: &Value) {
    for c in format!("---\n{object:#}\n").chars() {
        match c {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                text.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            _ => text.push(c),
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The values and templates from which the manifest was rendered.
fn sources(release: &Value) -> Vec<String> {
    let templates = release.pointer("/chart/templates").and_then(Value::as_array).into_iter().flatten();
    let templates = templates.filter_map(|file| String::from_utf8(STANDARD.decode(text(&file["data"])).ok()?).ok());
    templates.chain(VALUES.iter().filter_map(|pointer| release.pointer(pointer)).map(Value::to_string)).collect()
}

impl Copier<'_> {
    /// Does nothing unless the object is a release record.
    pub(super) fn move_release(&mut self, object: &mut AnyObject, saved: &Contents) -> Result<(), RecordError> {
        let Some(record) = record(object) else { return Ok(()) };
        let mut mover = Mover { copier: self, saved, warnings: Vec::new() };
        let moved = decode(record).and_then(|mut release| {
            mover.release(&mut release)?;
            Ok((encode(&release)?, release))
        });
        let warnings = mover.warnings;
        if moved.is_err() || !warnings.is_empty() {
            let name = object.meta().labels.as_ref().and_then(|labels| labels.get("name"));
            self.held_releases.extend(name.filter(|name| !name.is_empty()).cloned());
        }
        let (record, release) = moved?;
        let name = text(&release["name"]);
        self.notes.warnings.extend(warnings.iter().map(|warning| format!("Helm release {name} {warning}")));
        if let AnyObject::Secret(secret) = object {
            secret.data.get_or_insert_default().insert(KEY.to_owned(), ByteString(record.into_bytes()));
        } else if let AnyObject::ConfigMap(map) = object {
            map.data.get_or_insert_default().insert(KEY.to_owned(), record);
        }
        Ok(())
    }
}

struct Mover<'a> {
    copier: &'a Copier<'a>,
    saved: &'a Contents,
    warnings: Vec<String>,
}

impl Mover<'_> {
    fn release(&mut self, release: &mut Value) -> Result<(), RecordError> {
        let original = self.copier.original;
        if sources(release).iter().any(|source| has_host_in(source, original) || names_namespace(source, original)) {
            self.warnings
                .push(format!("names {original} in its chart or values, which `helm upgrade` would use again"));
        }
        release["namespace"] = self.copier.name.into();
        for pointer in VALUES {
            release.pointer_mut(pointer).into_iter().for_each(|values| self.copier.replace_references(values));
        }
        if let Some(Value::String(notes)) = release.pointer_mut("/info/notes") {
            let warning = format!("These notes were written for the Namespace {original}, of which this is a copy.");
            *notes = format!("{warning}\n\n{notes}");
        }
        self.manifest(release)?;
        let Some(Value::Array(hooks)) = release.get_mut("hooks") else { return Ok(()) };
        for hook in hooks.iter_mut() {
            self.manifest(hook)?;
            // Helm would run it without asking, for example to drop a database.
            let manifest = text(&hook["manifest"]);
            if has_host_in(manifest, original) || names_namespace(manifest, original) {
                self.warnings.push(format!("loses its hook {}, which may act on the original", text(&hook["name"])));
                remove(hook, "manifest");
            }
        }
        hooks.retain(|hook| !text(&hook["manifest"]).is_empty());
        Ok(())
    }

    /// `owner` is a release or a hook.
    fn manifest(&mut self, owner: &mut Value) -> Result<(), RecordError> {
        let Some(Value::String(manifest)) = owner.get_mut("manifest") else { return Ok(()) };
        let documents = yaml::Reader::default().max_alias_bytes(MAX_JSON_BYTES).documents(manifest);
        manifest.clear();
        for document in documents {
            self.add(document.map_err(|_| RecordError::Unreadable)?.value, manifest)?;
        }
        Ok(())
    }

    fn add(&mut self, mut object: Value, manifest: &mut String) -> Result<(), RecordError> {
        // Clients take anything with items for a list, whatever its kind.
        if object["items"].is_array() {
            return items(&mut object, "items").try_for_each(|item| self.add(item.take(), manifest));
        }
        let title = format!("{} {}", text(&object["kind"]), text(&object["metadata"]["name"]));
        match self.copy(object, &title) {
            Some(copy) => push_document(manifest, &copy),
            None => self.warnings.push(format!(
                "no longer lists {title}, which is not in the copy; turn it off in the chart before `helm upgrade`"
            )),
        }
        if manifest.len() > MAX_JSON_BYTES { Err(RecordError::TooLarge(MAX_JSON_BYTES)) } else { Ok(()) }
    }

    /// `None` unless the object is known to belong in the copy.
    fn copy(&mut self, mut object: Value, title: &str) -> Option<Value> {
        let group = text(&object["apiVersion"]).rsplit_once('/').map_or("", |(group, _)| group);
        let kind = text(&object["kind"]);
        let built_in = Resource::from_group_kind(group, kind).ok();
        let mut definitions = self.saved.definitions.iter().map(|definition| &definition.spec);
        let is_namespaced = match built_in {
            Some(kind) => kind.namespaced(),
            None => definitions.any(|crd| crd.group == group && crd.names.kind == kind && crd.scope == "Namespaced"),
        };
        let namespace = &object["metadata"]["namespace"];
        let is_local = namespace.is_null() || *namespace == "" || *namespace == self.copier.original;
        if !is_namespaced || !is_local || why_left_out(group, kind).is_some() {
            return None;
        }
        self.copier.redirect(&mut object);
        let Some(kind) = built_in else { return Some(object) };
        let mut changes = pods::isolate(kind, &mut object);
        if matches!(kind, Resource::Service | Resource::Ingress | Resource::RoleBinding | Resource::CronJob) {
            let (mut typed, _) = AnyObject::from_value(kind, &object).ok()?;
            changes.extend(self.copier.adapt(&mut typed));
            object = typed.to_value();
            remove(&mut object, "status");
        }
        if let Some(spec) = object.get_mut("spec") {
            remove_allocations(kind, spec);
        }
        if !changes.is_empty() {
            self.warnings.push(format!("has {title}, whose separation from the original `helm upgrade` would undo"));
        }
        Some(object)
    }
}

/// The copy has addresses, ports and volumes of its own.
fn remove_allocations(kind: Resource, spec: &mut Value) {
    if kind == Resource::PersistentVolumeClaim {
        remove(spec, "volumeName");
    } else if kind == Resource::Service && spec["clusterIP"] != "None" {
        remove(spec, "clusterIP");
        remove(spec, "clusterIPs");
        for port in items(spec, "ports") {
            remove(port, "nodePort");
        }
    }
}
