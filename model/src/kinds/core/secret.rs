//! Secret.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::at_most_bytes;
use crate::validate::config::{DATA_MAX_BYTES, immutable};
use crate::validate::{IMMUTABLE, complain, volume};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("TYPE"), Column::new("DATA"), Column::new("AGE")];
/// The annotation that names the account of a token.
const SERVICE_ACCOUNT: &str = "kubernetes.io/service-account.name";

impl Strategy for Secret {
    const INFO: ResourceInfo = ResourceInfo {
        selectable_fields: &["type"],
        indexed_fields: &["type"],
        ..ResourceInfo::new(Scope::Namespaced, 1, COLUMNS)
    };

    fn set_defaults(&mut self) {
        crate::defaults::text(&mut self.type_, "Opaque");
        // stringData is write-only: it lands in data.
        if let Some(plain) = self.string_data.take() {
            let data = self.data.get_or_insert_with(BTreeMap::new);
            for (k, v) in plain {
                data.insert(k, k8s_openapi::ByteString(v.into_bytes()));
            }
        }
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("data");
        let mut total = 0;
        for (k, v) in self.data.iter().flatten() {
            complain(out, &path.key(k), k, volume::check_config_key(k));
            total += v.0.len();
        }
        at_most_bytes(out, &path, total, DATA_MAX_BYTES);
        let has = |k: &str| self.data.as_ref().is_some_and(|d| d.contains_key(k));
        let mut need = |keys: &[&str]| {
            for k in keys.iter().filter(|k| !has(k)) {
                out.push(FieldError::required(&path.key(k), ""));
            }
        };
        match self.type_.as_deref().unwrap_or_default() {
            "kubernetes.io/service-account-token" => {
                let named = self.metadata.annotations.as_ref().and_then(|a| a.get(SERVICE_ACCOUNT));
                if named.is_none_or(String::is_empty) {
                    let p = Path::new("metadata").child("annotations").key(SERVICE_ACCOUNT);
                    out.push(FieldError::required(&p, ""));
                }
            }
            "kubernetes.io/dockerconfigjson" => json_object(self, ".dockerconfigjson", &path, out),
            "kubernetes.io/dockercfg" => json_object(self, ".dockercfg", &path, out),
            "kubernetes.io/tls" => need(&["tls.crt", "tls.key"]),
            "kubernetes.io/ssh-auth" => need(&["ssh-privatekey"]),
            "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
                need(&["username", "password"]);
            }
            _ => {}
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if old.type_ != self.type_ {
            out.push(FieldError::invalid(&Path::new("type"), self.type_.as_deref().unwrap_or_default(), IMMUTABLE));
        }
        immutable(old.immutable, self.immutable, &[("data", old.data != self.data)], out);
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("type", table::text(&self.type_))]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let keys = self.data.iter().flatten().count().to_string();
        vec![table::name(&self.metadata), table::text(&self.type_), keys, table::age_of(&self.metadata, now)]
    }
}

fn json_object(o: &Secret, key: &str, path: &Path, out: &mut Vec<FieldError>) {
    let Some(bytes) = o.data.as_ref().and_then(|d| d.get(key)) else {
        return out.push(FieldError::required(&path.key(key), ""));
    };
    if let Err(e) = serde_json::from_slice::<serde_json::Map<String, serde_json::Value>>(&bytes.0) {
        // Never the content: it is a secret.
        out.push(FieldError::invalid(&path.key(key), "<secret contents redacted>", &e.to_string()));
    }
}
