//! Masks Secrets' values in free text, such as logs, Events and the evidence of `why`.
//!
//! Secrets are read with the user's rights, after the text: a value that the text can contain exists by then.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{credentials, is_forbidden, text};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, Session, identity};

pub(crate) const MASK: &str = "***";
/// Masking a shorter value would garble all text, and reveal the value by its context.
const MIN_VALUE_BYTES: usize = 4;
/// For one line of a value, and for the start of a value at the end of a truncated text.
const MIN_PART_BYTES: usize = 8;
/// Beyond this, the values of deleted and changed Secrets are forgotten.
const MAX_REMEMBERED_BYTES: usize = 32 << 20;
/// Helm's release records are large, and no Pod reads them.
pub(crate) const WITHOUT_HELM: &str = "type!=helm.sh/release.v1";
/// Fields that are made of object names. A Secret with the user name `postgres` must not garble them.
const NAME_FIELDS: [&str; 8] = ["object", "path", "reason", "code", "certainty", "type", "name", "health"];

/// The values of a set of Secrets.
#[derive(Debug, Default)]
pub(crate) struct Redactor {
    by_prefix: HashMap<[u8; MIN_VALUE_BYTES], BTreeSet<String>>,
    bytes: usize,
    /// The UID and resource version of each Secret that was added.
    versions: BTreeSet<String>,
}

impl Redactor {
    pub fn add_secret(&mut self, secret: &Value) {
        let version = format!("{}{}", secret["metadata"]["uid"], secret["metadata"]["resourceVersion"]);
        if !self.versions.insert(version) {
            return;
        }
        for encoded in secret["data"].as_object().into_iter().flat_map(|data| data.values()).map(text) {
            let bytes = STANDARD.decode(encoded).unwrap_or_default();
            let value = String::from_utf8_lossy(&bytes);
            let value = value.trim();
            if value.len() < MIN_VALUE_BYTES {
                continue;
            }
            let quoted = Value::from(value).to_string();
            for form in [value, encoded, &quoted[1..quoted.len() - 1]] {
                self.add(form);
            }
            for line in value.lines().map(str::trim).filter(|line| line.len() >= MIN_PART_BYTES) {
                self.add(line);
            }
            // A program reads a URL or a configuration file, and prints only the password.
            let in_urls = credentials::user_infos(value).filter_map(|range| Some(value[range].split_once(':')?.1));
            let assigned = credentials::assigned(value).into_iter().map(|range| &value[range]);
            in_urls.chain(assigned).for_each(|password| self.add(password));
        }
    }

    fn add(&mut self, value: &str) {
        let Some(prefix) = value.as_bytes().first_chunk() else { return };
        if self.by_prefix.entry(*prefix).or_default().insert(value.to_owned()) {
            self.bytes += value.len();
        }
    }

    /// The length of the longest value with which `rest` starts.
    pub fn match_length(&self, rest: &str) -> Option<usize> {
        let candidates = self.by_prefix.get(rest.as_bytes().first_chunk()?)?;
        let length = |value: &String| {
            if rest.starts_with(value.as_str()) {
                Some(value.len())
            } else {
                (rest.len() >= MIN_PART_BYTES && value.starts_with(rest)).then_some(rest.len())
            }
        };
        candidates.iter().filter_map(length).max()
    }

    pub fn redact<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if self.by_prefix.is_empty() {
            return text.into();
        }
        let mut redacted = String::with_capacity(text.len());
        // Values may overlap, so masked positions are examined too.
        let mut masked_until = 0;
        for (at, character) in text.char_indices() {
            let is_masked = at < masked_until;
            match self.match_length(&text[at..]) {
                Some(length) => {
                    if !is_masked {
                        redacted.push_str(MASK);
                    }
                    masked_until = masked_until.max(at + length);
                }
                None if is_masked => {}
                None => redacted.push(character),
            }
        }
        redacted.into()
    }

    /// Redacts every string, except those under [`NAME_FIELDS`].
    pub fn redact_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.redact(text).into_owned(),
            Value::Array(list) => list.iter_mut().for_each(|item| self.redact_json(item)),
            Value::Object(fields) => {
                let free_text = fields.iter_mut().filter(|(name, _)| !NAME_FIELDS.contains(&name.as_str()));
                free_text.for_each(|(_, field)| self.redact_json(field));
            }
            _ => {}
        }
    }
}

/// Remembers earlier values too: a running container keeps the variables that it started with.
#[derive(Default)]
pub(super) struct Secrets(RefCell<HashMap<String, Redactor>>);

/// Whether the user could read the Secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Complete,
    /// The object uses a Secret that the user may not read, so its value cannot be recognized.
    Partial,
}

impl Secrets {
    /// Reads the Secrets of the object's namespace, or those that it names if the user may not list them.
    /// After an error, text about the object must not be shown.
    pub async fn refresh(&self, session: &Session, object: &Value) -> Result<Coverage, CliError> {
        let namespace = identity(object).0;
        let mut coverage = Coverage::Complete;
        if namespace.is_empty() {
            return Ok(coverage);
        }
        let query = Query { namespace: Some(namespace.to_owned()), fields: WITHOUT_HELM.into(), ..Query::default() };
        let mut secrets = Vec::new();
        match session.list(Kind::SECRET, &query).await {
            Ok((all, _)) => secrets = all,
            Err(error) if is_forbidden(&error) => {
                let mut names = BTreeSet::new();
                collect_secret_names(&object["spec"], &mut names);
                for name in names {
                    match session.get(Kind::SECRET, namespace, name).await {
                        Ok(secret) => secrets.push(secret),
                        Err(error) if is_forbidden(&error) => coverage = Coverage::Partial,
                        Err(error) if error.is_not_found() => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            Err(error) => return Err(error),
        }
        let mut redactors = self.0.borrow_mut();
        let redactor = redactors.entry(namespace.to_owned()).or_default();
        if redactor.bytes > MAX_REMEMBERED_BYTES {
            *redactor = Redactor::default();
        }
        secrets.iter().for_each(|secret| redactor.add_secret(secret));
        Ok(coverage)
    }

    pub fn with<T>(&self, namespace: &str, redact: impl FnOnce(&Redactor) -> T) -> T {
        redact(self.0.borrow().get(namespace).unwrap_or(&Redactor::default()))
    }
}

fn collect_secret_names<'v>(value: &'v Value, names: &mut BTreeSet<&'v str>) {
    match value {
        Value::Array(list) => list.iter().for_each(|item| collect_secret_names(item, names)),
        Value::Object(fields) => {
            for (field, inner) in fields {
                if matches!(field.as_str(), "secret" | "secretRef" | "secretKeyRef") {
                    names.extend(inner["name"].as_str().or(inner["secretName"].as_str()));
                }
                collect_secret_names(inner, names);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redactor(values: &[&str]) -> Redactor {
        let mut redactor = Redactor::default();
        for (uid, value) in values.iter().enumerate() {
            redactor.add_secret(&json!({"metadata": {"uid": uid}, "data": {"key": STANDARD.encode(value)}}));
        }
        redactor
    }

    #[test]
    fn values_are_masked_in_every_form() {
        let redactor =
            redactor(&["hunter2\n", "er2-and-more", "1", "first line\nsecond line", "pä\"ss", "a-long-token"]);
        for (text, expected) in [
            ("PASSWORD=hunter2 hunter2!", "PASSWORD=*** ***!"),
            ("overlap: hunter2-and-more.", "overlap: ***."),
            ("encoded: aHVudGVyMgo=", "encoded: ***"),
            ("  second line", "  ***"),
            ("é pä\"ss {\"p\":\"pä\\\"ss\"}", "é *** {\"p\":\"***\"}"),
            ("truncated: a-long-to", "truncated: ***"),
            ("1 hunter is a-lo", "1 hunter is a-lo"),
        ] {
            assert_eq!(redactor.redact(text), expected);
        }
    }

    #[test]
    fn a_password_within_a_value_is_masked_on_its_own() {
        let values = [r#"{"user":"shop","password":"first one"}"#, "db://shop:sec/ond@db/x", "a=b\nAPI_TOKEN = third"];
        assert_eq!(redactor(&values).redact("shop, first one, sec/ond, third"), "shop, ***, ***, ***");
    }

    #[test]
    fn a_report_keeps_its_object_names() {
        let mut report = json!({"object": "pod/postgres-0", "findings": [{"details": ["user postgres"]}]});
        redactor(&["postgres"]).redact_json(&mut report);
        assert_eq!(report, json!({"object": "pod/postgres-0", "findings": [{"details": ["user ***"]}]}));
    }

    #[test]
    fn references_are_found_in_variables_and_volumes() {
        let spec = json!({
            "containers": [{
                "env": [{"valueFrom": {"secretKeyRef": {"name": "a"}}}],
                "envFrom": [{"secretRef": {"name": "b"}}, {"configMapRef": {"name": "x"}}],
            }],
            "volumes": [{"secret": {"secretName": "c"}}, {"projected": {"sources": [{"secret": {"name": "d"}}]}}],
        });
        let mut names = BTreeSet::new();
        collect_secret_names(&spec, &mut names);
        assert_eq!(Vec::from_iter(names), ["a", "b", "c", "d"]);
    }
}
