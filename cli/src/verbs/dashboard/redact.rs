//! Reads the Secrets whose values are masked in free text, such as logs, Events and the evidence of `why`.
//!
//! Secrets are read with the user's rights, after the text: a value that the text can contain exists by then.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};

use serde_json::Value;
use trellis_cli_core::redact::Redactor;

use super::is_forbidden;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, Session, identity};

/// Beyond this, the values of deleted and changed Secrets are forgotten.
const MAX_REMEMBERED_BYTES: usize = 32 << 20;
/// Helm's release records are large, and no Pod reads them.
pub(crate) const WITHOUT_HELM: &str = "type!=helm.sh/release.v1";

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
    pub(crate) async fn refresh(&self, session: &Session, object: &Value) -> Result<Coverage, CliError> {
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
        if redactor.bytes() > MAX_REMEMBERED_BYTES {
            *redactor = Redactor::default();
        }
        secrets.iter().for_each(|secret| redactor.add_secret(secret));
        Ok(coverage)
    }

    pub(crate) fn with<T>(&self, namespace: &str, redact: impl FnOnce(&Redactor) -> T) -> T {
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
