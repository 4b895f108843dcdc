//! Questions about Gateway API's objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use tonic::Status;
use trellis_client::Api;
use trellis_proto::api::ObjectKey;
use trellis_proto::client::Connection;

use crate::facts::Question;
use crate::gateway_api::{GROUP, Object};

/// The installed kinds, each with a version that is served.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Versions;

impl Question for Versions {
    type Answer = BTreeMap<String, String>;
    const TOPIC: &'static str = "Gateway API's kinds";

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let kinds = super::cluster::discover(conn).await?;
        let installed = kinds.into_iter().filter(|kind| kind.group == GROUP && kind.served);
        Ok(installed.map(|kind| (kind.kind, kind.version)).collect())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ListKind {
    pub kind: &'static str,
    pub version: String,
    /// Empty for all namespaces.
    pub namespace: String,
}

impl Question for ListKind {
    type Answer = Arc<Vec<Object>>;
    const TOPIC: &'static str = "Gateway API's objects";
    const FORBIDDEN: &'static str = "you may not read them";

    fn topic(&self) -> &'static str {
        self.kind
    }

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let (group, namespace) = (format!("{GROUP}/{}", self.version), self.namespace.clone());
        let key = ObjectKey { group, kind: self.kind.to_owned(), namespace, name: String::new() };
        Ok(Arc::new(Api::dynamic(conn, key).list().await?.items))
    }
}
