//! Recognizes Docker Compose files, which newcomers pass where manifests are expected.

use serde_json::Value;

const TOP_LEVEL_KEYS: [&str; 9] =
    ["version", "name", "include", "services", "models", "networks", "volumes", "configs", "secrets"];
/// An override file may have neither `image` nor `build`.
const SERVICE_KEYS: [&str; 9] =
    ["image", "build", "extends", "command", "depends_on", "environment", "env_file", "ports", "volumes"];

/// The document is a Compose file. The message says how to convert it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is a Docker Compose file, not a Kubernetes manifest; \
     convert it with kompose (https://kompose.io): kompose convert -f FILE -o k8s/"
)]
#[non_exhaustive]
pub struct ComposeFile;

/// Fails if the document is a Compose file. Anything with `apiVersion` or `kind` passes.
pub fn reject(document: &Value) -> Result<(), ComposeFile> {
    let (Some(fields), Some(services)) = (document.as_object(), document["services"].as_object()) else {
        return Ok(());
    };
    let is_compose_key = |key: &String| TOP_LEVEL_KEYS.contains(&key.as_str()) || key.starts_with("x-");
    let is_service = |service: &Value| SERVICE_KEYS.iter().any(|key| service.get(*key).is_some());
    if fields.keys().all(is_compose_key) && services.values().any(is_service) { Err(ComposeFile) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::yaml::Reader;

    #[test]
    fn only_compose_files_are_rejected() {
        for (text, is_compose) in [
            ("services: {web: {image: 'web:1'}}", true),
            ("{version: '3.8', services: {web: {build: .}}, volumes: {data: ~}, x-common: {}}", true),
            ("{name: shop, services: {db: ~, web: {ports: ['80:80']}}}", true),
            ("{apiVersion: x.io/v1, kind: Stack, services: {web: {image: a}}}", false),
            ("{replicaCount: 2, services: {web: {image: a}}}", false),
            ("services: {_defaults: {autowire: true}}", false),
            ("services: [postgres]", false),
            ("services: {web: image}", false),
            ("[services]", false),
            ("services", false),
        ] {
            let document = Reader::default().document(text).unwrap();
            assert_eq!(reject(&document.value).is_err(), is_compose, "{text}");
        }
    }
}
