//! The typed interface through which chaos tests reach a cluster, on every back end.

pub mod api;
pub mod contexts;
pub mod flood;
pub mod kubeconfig;
mod kubectl;

use std::fmt::Display;

use serde_json::Value;
use trellis_client::{Patch, PatchParams};
use trellis_model::{AnyObject, Resource, Typed};
use trellis_proto::{api::LogsRequest, client::Connection};

pub use self::{
    api::Api,
    kubectl::{Change, Kubectl},
};
use crate::{Error, Result};

/// A cluster's API. Every call blocks, and has a deadline. The namespace of a cluster-scoped kind is empty.
pub enum Client {
    /// gRPC, for namespace labs and Vagrant.
    Lab(Box<Api>),
    /// Any cluster of the user's kubeconfig.
    Context(Kubectl),
}

impl Client {
    /// For what the Kubernetes API lacks, such as members and settings.
    pub fn lab_api(&self) -> Result<&Api> {
        match self {
            Self::Lab(api) => Ok(api),
            Self::Context(kubectl) => Err(Error::Lacking {
                what: format!("context {:?} gives no access to Trellis' members and settings", kubectl.context()),
                how: "run this test in a lab".to_owned(),
            }),
        }
    }

    /// `None` if the object does not exist.
    pub fn get<T: Typed>(&self, namespace: &str, name: &str) -> Result<Option<T>> {
        Ok(self.get_any(T::RESOURCE, namespace, name)?.and_then(T::from_owned))
    }

    /// Like [`Client::get`], for a kind that is known only at run time.
    pub fn get_any(&self, kind: Resource, namespace: &str, name: &str) -> Result<Option<AnyObject>> {
        match self {
            Self::Lab(api) => api.wait(api.any(kind, namespace).get_opt(name)),
            Self::Context(kubectl) => kubectl.get_any(kind, namespace, name),
        }
    }

    /// The objects that match a label selector. An empty namespace or selector stands for all.
    pub fn list<T: Typed>(&self, namespace: &str, selector: &str) -> Result<Vec<T>> {
        Ok(self.list_any(T::RESOURCE, namespace, selector)?.into_iter().filter_map(T::from_owned).collect())
    }

    /// Like [`Client::list`], for a kind that is known only at run time.
    pub fn list_any(&self, kind: Resource, namespace: &str, selector: &str) -> Result<Vec<AnyObject>> {
        match self {
            Self::Lab(api) => Ok(api.wait(api.any(kind, namespace).labels(selector).list())?.items),
            Self::Context(kubectl) => kubectl.list_any(kind, namespace, selector),
        }
    }

    /// Creates or updates the object, in the namespace `default` unless it names another.
    pub fn apply(&self, object: impl Into<AnyObject>) -> Result<()> {
        match self {
            Self::Lab(api) => api.apply(&object.into().to_value()),
            Self::Context(kubectl) => kubectl.apply(object),
        }
    }

    /// Applies a JSON merge patch.
    pub fn patch<T: Typed>(&self, namespace: &str, name: &str, patch: &Value) -> Result<()> {
        match self {
            Self::Lab(api) => {
                let objects = api.objects(T::RESOURCE, namespace);
                api.wait(objects.patch(name, &PatchParams::default(), &Patch::Merge(patch))).map(drop)
            }
            Self::Context(kubectl) => kubectl.patch::<T>(namespace, name, patch),
        }
    }

    /// Starts the deletion of the object, if it exists.
    pub fn delete<T: Typed>(&self, namespace: &str, name: &str, grace_seconds: Option<i64>) -> Result<()> {
        match self {
            Self::Lab(api) => api.remove(T::RESOURCE, namespace, name, grace_seconds),
            Self::Context(kubectl) => kubectl.delete::<T>(namespace, name, grace_seconds),
        }
    }

    /// Logs have their own connection, so that they hold up no other call.
    #[must_use]
    pub fn logs(&self) -> LogReader {
        match self {
            Self::Lab(api) => LogReader::Lab(api.connection().for_bulk()),
            Self::Context(kubectl) => LogReader::Context(kubectl.clone()),
        }
    }
}

/// The part of a [`Client`] that async tasks use to read containers' logs.
#[derive(Clone)]
pub enum LogReader {
    /// All streams share the connection.
    Lab(Connection),
    /// Each stream is a process.
    Context(Kubectl),
}

impl LogReader {
    /// Passes the log to `add` as it arrives. A followed log may end while its container still runs.
    pub async fn read(&self, request: &LogsRequest, mut add: impl FnMut(&[u8])) -> Result<()> {
        let connection = match self {
            Self::Lab(connection) => connection,
            Self::Context(kubectl) => return kubectl.logs(request, add).await,
        };
        let what = format!("read the log of Pod {}", request.pod);
        let opened = connection.call(|_| async { connection.pods().logs(request.clone()).await }).await;
        let mut chunks = opened.map_err(Error::api(&what))?.into_inner();
        while let Some(chunk) = chunks.message().await.map_err(Error::api(&what))? {
            add(&chunk.data);
        }
        Ok(())
    }
}

/// The typed form of a manifest, which may leave out `apiVersion` and `kind`.
pub fn decode<T: Typed>(manifest: &Value) -> Result<T> {
    T::from_json(manifest.to_string().as_bytes()).map_err(|error| invalid(T::RESOURCE, &error))
}

pub(super) fn decode_json(kind: Resource, json: &[u8]) -> Result<AnyObject> {
    AnyObject::decode(kind, json).map_err(|error| invalid(kind, &error))
}

pub(super) fn invalid(kind: Resource, why: &dyn Display) -> Error {
    Error::Format { what: format!("cannot decode {}", kind.plural()), why: why.to_string() }
}
