//! References to the original Namespace. Those in fields are rewritten; those in free text get a warning.

use serde_json::Value;
use trellis_model::AnyObject;
use trellis_model::apply::LAST_APPLIED;
use trellis_model::defaults::NAMESPACE_NAME_LABEL;

use super::{Copier, helm, items, pods};

/// How the fields that name Namespaces end, in lower case.
const NAMESPACE_FIELDS: [&str; 4] = ["namespace", "namespaces", "namespaceselector", "namespaceoverride"];

impl Copier<'_> {
    /// Rewrites a manifest, except for the data of a ConfigMap or Secret.
    pub(super) fn redirect(&self, manifest: &mut Value) {
        if manifest["kind"] != "ConfigMap" && manifest["kind"] != "Secret" {
            self.replace_references(manifest);
        } else if let Some(metadata) = manifest.get_mut("metadata") {
            self.replace_references(metadata);
        }
    }

    pub(super) fn redirect_last_applied(&self, object: &mut Value) {
        let annotation = object.pointer_mut("/metadata/annotations").and_then(|all| all.get_mut(LAST_APPLIED));
        if let Some(Value::String(text)) = annotation
            && let Ok(mut manifest) = serde_json::from_str::<Value>(text)
        {
            self.redirect(&mut manifest);
            *text = format!("{manifest}\n");
        }
    }

    /// Replaces UIDs, and the original's name in Service names, `namespaceSelector`s and fields that name Namespaces.
    pub(super) fn replace_references(&self, value: &mut Value) {
        match value {
            Value::String(text) => match self.uids.get(text) {
                Some(uid) => text.clone_from(uid),
                None if text.contains(".svc") => {
                    *text = text.replace(&format!(".{}.svc", self.original), &format!(".{}.svc", self.name));
                }
                None => {}
            },
            Value::Array(items) => items.iter_mut().for_each(|item| self.replace_references(item)),
            Value::Object(fields) => {
                for (name, field) in fields {
                    let name = name.to_ascii_lowercase();
                    if NAMESPACE_FIELDS.iter().any(|end| name.ends_with(end)) {
                        self.replace_name(field);
                    }
                    self.replace_references(field);
                }
            }
            _ => {}
        }
    }

    /// In a name, in a list of names, or where a selector matches the label with the Namespace's name.
    fn replace_name(&self, value: &mut Value) {
        let rename = |name: &mut Value| {
            if *name == *self.original {
                *name = self.name.into();
            }
        };
        rename(value);
        value.as_array_mut().into_iter().flatten().for_each(rename);
        value
            .get_mut("matchLabels")
            .and_then(|labels| labels.get_mut(NAMESPACE_NAME_LABEL))
            .into_iter()
            .for_each(rename);
        items(value, "matchNames").for_each(rename);
        for expression in items(value, "matchExpressions").filter(|term| term["key"] == NAMESPACE_NAME_LABEL) {
            items(expression, "values").for_each(rename);
        }
    }

    pub(super) fn warn_of_references(&mut self, object: &AnyObject) {
        let (original, texts) = (self.original, free_texts(object));
        if texts.iter().any(|text| has_host_in(text, original)) {
            self.warn(object, &format!("may name a Service in {original}, so the copy may connect to the original"));
        }
        if texts.iter().any(|text| names_namespace(text, original)) {
            self.warn(object, &format!("may name the Namespace {original}, so the copy may act on the original"));
        }
    }
}

/// The configuration that is copied unchanged, with its keys.
fn free_texts(object: &AnyObject) -> Vec<String> {
    let entry = |key: &str, value: &[u8]| format!("{key}={}", String::from_utf8_lossy(value));
    let mut texts: Vec<String> = match object {
        _ if helm::record(object).is_some() => Vec::new(),
        AnyObject::ConfigMap(map) => map.data.iter().flatten().map(|(key, text)| entry(key, text.as_bytes())).collect(),
        AnyObject::Secret(secret) => secret.data.iter().flatten().map(|(key, bytes)| entry(key, &bytes.0)).collect(),
        _ if pods::is_top_level(object) || object.kind().is_custom() => vec![object.to_value()["spec"].to_string()],
        _ => Vec::new(),
    };
    let annotations = object.meta().annotations.iter().flatten().filter(|(key, _)| *key != LAST_APPLIED);
    texts.extend(annotations.map(|(key, text)| entry(key, text.as_bytes())));
    texts
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || "-._".contains(c)
}

/// Whether the text has a host name like `db.NAMESPACE`.
pub(super) fn has_host_in(text: &str, namespace: &str) -> bool {
    let suffix = format!(".{namespace}");
    let mut rests = text.match_indices(&suffix).map(|(at, _)| &text[at + suffix.len()..]);
    rests.any(|rest| rest.starts_with(".svc") || !rest.starts_with(is_in_name))
}

/// As in `-n shop`, `WATCH_NAMESPACE=shop`, `system:serviceaccount:shop:app` and `secret=shop/login`.
pub(super) fn names_namespace(text: &str, namespace: &str) -> bool {
    // A container's variable has the word "value" between its name and its value.
    let words = text.split(|c| !is_in_name(c)).filter(|word| !matches!(*word, "" | "value"));
    let mut before = words.clone().zip(words.skip(1)).filter(|(_, word)| *word == namespace).map(|(word, _)| word);
    let announces_it = |word: &str| {
        let word = word.to_ascii_lowercase();
        word.contains("namespace") || word.ends_with("_ns") || matches!(&*word, "-n" | "ns")
    };
    let forms = [format!("={namespace}/"), format!("system:serviceaccount:{namespace}:")];
    before.any(announces_it) || forms.iter().any(|form| text.contains(form))
}

#[cfg(test)]
mod tests {
    use super::names_namespace;

    #[test]
    fn a_namespace_is_told_from_other_uses_of_its_name() {
        for text in [
            "kubectl -n shop delete pod",
            r#"["--namespace","shop"]"#,
            r#"{"name":"WATCH_NAMESPACE","value":"shop"}"#,
            "/api/v1/namespaces/shop/pods",
            "system:serviceaccount:shop:app",
            "auth-secret=shop/login",
        ] {
            assert!(names_namespace(text, "shop"), "{text}");
        }
        for text in ["namespace: shop-copy", r#"{"app":"shop","image":"shop/web"}"#, "POSTGRES_DB=shop", ""] {
            assert!(!names_namespace(text, "shop"), "{text}");
        }
    }
}
