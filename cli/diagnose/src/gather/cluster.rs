//! Questions about certificates, volumes and what is left in a Namespace.

use std::collections::BTreeSet;

use serde::Deserialize;
use tonic::{Code, Status};
use trellis_model::resource::is_custom_group;
use trellis_proto::api::certificates_client::CertificatesClient;
use trellis_proto::api::volumes_client::VolumesClient;
use trellis_proto::api::{
    ApiResource, DiscoverRequest, InspectVolumeRequest, ListRequest, ListValidityReply, ListValidityRequest, ObjectKey,
};
use trellis_proto::client::Connection;

use crate::facts::Question;

const MAX_REMAINING_PER_KIND: u32 = 5;

/// The certificates of the CA and of the members that are up.
#[derive(Default)]
pub struct ControlPlane(pub(crate) ListValidityReply);

impl ControlPlane {
    pub async fn fetch(conn: &Connection) -> Result<Self, Status> {
        let list = |chan| async move { CertificatesClient::new(chan).list_validity(ListValidityRequest {}).await };
        Ok(Self(conn.call(list).await?.into_inner()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Certificates;

impl Question for Certificates {
    type Answer = ControlPlane;
    const TOPIC: &'static str = "the certificates of the control plane";

    /// Empty if the user may not ask.
    async fn fetch(&self, conn: &Connection) -> Result<ControlPlane, Status> {
        match ControlPlane::fetch(conn).await {
            Err(status) if status.code() == Code::PermissionDenied => Ok(ControlPlane::default()),
            listed => listed,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DirectoryExists {
    pub volume: String,
}

impl Question for DirectoryExists {
    type Answer = bool;
    const TOPIC: &'static str = "the directory of a volume";

    async fn fetch(&self, conn: &Connection) -> Result<bool, Status> {
        let request = InspectVolumeRequest { volume: self.volume.clone() };
        let reply = conn.call(|chan| async { VolumesClient::new(chan).inspect(request.clone()).await }).await?;
        Ok(reply.into_inner().exists)
    }
}

pub(super) async fn discover(conn: &Connection) -> Result<Vec<ApiResource>, Status> {
    let reply = conn.call(|_| async { conn.discovery().discover(DiscoverRequest {}).await }).await?;
    Ok(reply.into_inner().resources)
}

/// A few objects of every kind in a Namespace that the user may list, custom kinds included.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Contents {
    pub namespace: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Remaining {
    /// As the CLI takes it, such as `widgets.example.com`.
    #[serde(skip)]
    pub resource: String,
    pub name: String,
    pub finalizers: Vec<String>,
    pub deletion_timestamp: Option<String>,
}

impl Question for Contents {
    type Answer = Vec<Remaining>;
    const TOPIC: &'static str = "the contents of the Namespace";
    const IS_ESSENTIAL: bool = true;

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Remaining,
        }
        let (mut remaining, mut seen) = (Vec::new(), BTreeSet::new());
        for kind in discover(conn).await? {
            let (group, resource) = match is_custom_group(&kind.group) {
                true => (format!("{}/{}", kind.group, kind.version), format!("{}.{}", kind.plural, kind.group)),
                false => (kind.group, kind.plural),
            };
            if !kind.namespaced || !kind.served || !seen.insert(resource.clone()) {
                continue;
            }
            let key = ObjectKey { group, kind: kind.kind, namespace: self.namespace.clone(), name: String::new() };
            let request = ListRequest { key: Some(key), limit: MAX_REMAINING_PER_KIND, ..Default::default() };
            // The Namespace's conditions still count a kind that cannot be listed.
            let Ok(page) = conn.call(|_| async { conn.resources().list(request.clone()).await }).await else {
                continue;
            };
            for item in page.into_inner().items {
                let object: Object = serde_json::from_slice(&item.json)
                    .map_err(|why| Status::internal(format!("cannot decode one of the {resource}: {why}")))?;
                remaining.push(Remaining { resource: resource.clone(), ..object.metadata });
            }
        }
        Ok(remaining)
    }
}
