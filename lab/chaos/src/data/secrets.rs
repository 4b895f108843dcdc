//! Finds the credentials in a client Pod's specification, and keeps them out of messages and reports.

use std::collections::BTreeMap;

use trellis_model::{
    Typed,
    k8s_openapi::api::core::v1::{PodSpec, Secret, SecretKeySelector},
};

use crate::{
    Error, Result,
    cluster::Client,
    environment::credentials,
    objects::{items, text},
};

/// A literal variable with one of these in its name is a credential.
const SENSITIVE_NAMES: [&str; 4] = ["PASS", "SECRET", "TOKEN", "AUTH"];

/// Reads objects of the check's namespace.
pub(super) trait Lookup {
    fn get<T: Typed>(&self, name: &str) -> Result<Option<T>>;

    fn list<T: Typed>(&self, selector: &str) -> Result<Vec<T>>;

    fn require<T: Typed>(&self, name: &str) -> Result<T> {
        let missing = || Error::Format { what: format!("{} {name}", T::RESOURCE.name()), why: "not found".to_owned() };
        self.get(name)?.ok_or_else(missing)
    }

    /// The decoded entries of a Secret.
    fn secret(&self, name: &str) -> Result<BTreeMap<String, String>> {
        let secret = self.require::<Secret>(name)?;
        let entries = secret.data.into_iter().flatten();
        Ok(entries.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect())
    }
}

pub(super) struct InNamespace<'a> {
    pub api: &'a Client,
    pub namespace: &'a str,
}

impl Lookup for InNamespace<'_> {
    fn get<T: Typed>(&self, name: &str) -> Result<Option<T>> {
        self.api.get(if T::RESOURCE.namespaced() { self.namespace } else { "" }, name)
    }

    fn list<T: Typed>(&self, selector: &str) -> Result<Vec<T>> {
        self.api.list(self.namespace, selector)
    }
}

#[derive(Debug, Default)]
pub(super) struct Redactor {
    /// Longest first, because one may contain another.
    secrets: Vec<String>,
}

impl Redactor {
    /// Fails if the Pod refers to a Secret or a key that does not exist.
    pub(crate) fn for_pod(spec: &PodSpec, lookup: &impl Lookup) -> Result<Self> {
        let mut secrets = Vec::new();
        let sources = spec.containers.iter().flat_map(|container| items(&container.env_from));
        let (optional, required): (Vec<_>, Vec<_>) =
            sources.filter_map(|source| source.secret_ref.as_ref()).partition(|source| source.optional == Some(true));
        secrets
            .extend(optional.iter().flat_map(|source| lookup.secret(&source.name).unwrap_or_default().into_values()));
        let imported = required.iter().map(|source| &source.name);
        let mounted = items(&spec.volumes).filter_map(|volume| volume.secret.as_ref()?.secret_name.as_ref());
        for name in imported.chain(mounted) {
            secrets.extend(lookup.secret(name)?.into_values());
        }
        for variable in spec.containers.iter().flat_map(|container| items(&container.env)) {
            let reference = variable.value_from.as_ref().and_then(|source| source.secret_key_ref.as_ref());
            if let Some(SecretKeySelector { name, key, optional }) = reference {
                let missing = || Error::format(format!("Secret {name}"), format!("it has no key {key:?}"));
                match lookup.secret(name).and_then(|mut entries| entries.remove(key).ok_or_else(missing)) {
                    Ok(value) => secrets.push(value),
                    Err(_) if *optional == Some(true) => {}
                    Err(error) => return Err(error),
                }
            } else if SENSITIVE_NAMES.iter().any(|word| variable.name.to_uppercase().contains(word)) {
                secrets.push(text(&variable.value).to_owned());
            }
        }
        secrets.extend(credentials::values_of_variables());
        // Output is examined line by line.
        let lines = secrets.iter().flat_map(|secret| secret.lines()).map(str::trim);
        let mut secrets: Vec<String> = lines.filter(|line| !line.is_empty()).map(str::to_owned).collect();
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Ok(Self { secrets })
    }

    pub fn apply(&self, output: &str) -> String {
        self.secrets.iter().fold(output.to_owned(), |output, secret| output.replace(secret, "***"))
    }
}

/// A fixed list of objects. It ignores selectors.
#[cfg(test)]
impl Lookup for Vec<serde_json::Value> {
    fn get<T: Typed>(&self, name: &str) -> Result<Option<T>> {
        Ok(self.list::<T>("")?.into_iter().find(|object| text(&object.meta().name) == name))
    }

    fn list<T: Typed>(&self, _: &str) -> Result<Vec<T>> {
        Ok(self.iter().map(crate::objects::fixtures::any).filter_map(T::from_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, engine::general_purpose::STANDARD};
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::typed;

    #[test]
    fn every_credential_of_the_pod_is_redacted() {
        let secret =
            |name, value| json!({"kind": "Secret", "metadata": {"name": name}, "data": {"k": STANDARD.encode(value)}});
        let objects = vec![secret("a", "alpha\n"), secret("b", "alphabet"), secret("c", "line1\nline2")];
        let pod = |key| {
            let env = json!([
                {"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": key}}},
                {"name": "PGPASSWORD", "value": "literal"},
                {"name": "HOST", "value": "db"},
            ]);
            let spec = json!({"containers": [{"env": env, "envFrom": [{"secretRef": {"name": "b"}}]}],
                "volumes": [{"secret": {"secretName": "c"}}]});
            typed::<trellis_model::k8s_openapi::api::core::v1::Pod>(&json!({"spec": spec})).spec.unwrap()
        };
        let redactor = Redactor::for_pod(&pod("k"), &objects).unwrap();
        assert_eq!(redactor.apply("alpha alphabet line2 literal db"), "*** *** *** *** db");
        let error = Redactor::for_pod(&pod("typo"), &objects).unwrap_err();
        assert_eq!(error.to_string(), "Secret a: it has no key \"typo\"");
    }
}
