//! The calls that a reversal needs, from the test's machine and from a helper.

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trellis_model::{AnyObject, Resource, k8s_openapi::api::core::v1::ConfigMap};

use super::LABEL;
use crate::{
    Error, Result,
    backend::context::{NAMESPACE, helpers::api::PodApi},
    cluster::{Client, Kubectl},
};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Key {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn new(kind: Resource, namespace: &str, name: &str) -> Self {
        Self { kind: kind.name().to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    fn resource(&self) -> Result<Resource> {
        let unknown = || Error::Format { what: format!("{:?}", self.kind), why: "unknown kind".to_owned() };
        Resource::from_resource_name(&self.kind).ok_or_else(unknown)
    }

    fn path(&self) -> Result<String> {
        let kind = self.resource()?;
        let root = if kind.group().is_empty() { "api" } else { "apis" };
        let scope = if kind.namespaced() { format!("/namespaces/{}", self.namespace) } else { String::new() };
        Ok(format!("/{root}/{}{scope}/{}/{}", kind.api_version(), kind.plural(), self.name))
    }

    fn run(&self, kubectl: &Kubectl, args: &[&str]) -> Result<()> {
        let object = format!("{}/{}", self.resource()?.qualified_plural(), self.name);
        let scope = format!("--namespace={}", self.namespace);
        kubectl.run(&[args, &[scope.as_str(), object.as_str()]].concat()).map(drop)
    }
}

pub(super) trait Api {
    fn records(&self) -> Result<Vec<ConfigMap>>;
    fn read(&self, key: &Key) -> Result<Option<AnyObject>>;
    fn json_patch(&self, key: &Key, patch: &Value) -> Result<()>;
    /// Succeeds if the object does not exist.
    fn remove(&self, key: &Key) -> Result<()>;
}

impl Api for Kubectl {
    fn records(&self) -> Result<Vec<ConfigMap>> {
        self.list(NAMESPACE, LABEL)
    }

    fn read(&self, key: &Key) -> Result<Option<AnyObject>> {
        Client::Context(self.clone()).get_any(key.resource()?, &key.namespace, &key.name)
    }

    fn json_patch(&self, key: &Key, patch: &Value) -> Result<()> {
        key.run(self, &["patch", "--type=json", &format!("--patch={patch}")])
    }

    fn remove(&self, key: &Key) -> Result<()> {
        key.run(self, &["delete", "--ignore-not-found", "--wait=false"])
    }
}

impl Api for PodApi {
    fn records(&self) -> Result<Vec<ConfigMap>> {
        #[derive(Deserialize)]
        struct List {
            items: Vec<ConfigMap>,
        }
        let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps?labelSelector={LABEL}");
        let list = serde_json::from_slice::<List>(&self.request(Method::GET, &path, None)?.unwrap_or_default());
        Ok(list.map_err(|error| Error::Format { what: path, why: error.to_string() })?.items)
    }

    fn read(&self, key: &Key) -> Result<Option<AnyObject>> {
        let path = key.path()?;
        let Some(json) = self.request(Method::GET, &path, None)? else { return Ok(None) };
        let object = AnyObject::decode(key.resource()?, &json);
        object.map(Some).map_err(|error| Error::Format { what: path, why: error.to_string() })
    }

    fn json_patch(&self, key: &Key, patch: &Value) -> Result<()> {
        self.request(Method::PATCH, &key.path()?, Some(patch)).map(drop)
    }

    fn remove(&self, key: &Key) -> Result<()> {
        self.request(Method::DELETE, &key.path()?, None).map(drop)
    }
}
