//! The administrator's connection to a lab, for callers that are not async.
//!
//! Objects are read and written with [`trellis_client`]. The other calls here are about members, settings and tokens.

use std::{collections::BTreeMap, path::Path, time::Duration};

use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::{Code, Status};
use trellis_client::{DeleteParams, Patch, PatchParams, key_of};
use trellis_model::{AnyObject, Resource, Typed};
use trellis_proto::{
    api::{
        AbandonVolumeRequest, CreateTokenRequest, Image, ListImagesRequest, ListSettingsRequest, ListTrashReply,
        ListTrashRequest, ObjectKey, PublishImagesRequest, RemoveMemberRequest, ReplaceMachineRequest,
        ServiceAccountTokenRequest, SettingChange, StatusReply, StatusRequest, UpdateSettingsRequest,
        access_client::AccessClient, cluster_client::ClusterClient, cluster_settings_client::ClusterSettingsClient,
        image_catalog_client::ImageCatalogClient, images_client::ImagesClient, recovery_client::RecoveryClient,
        volume_trash_client::VolumeTrashClient, volumes_client::VolumesClient,
    },
    client::{Chan, Connection},
    patience::stretched,
};

use super::contexts;
use crate::{Error, Result, base::concurrency::threaded_runtime};

/// Long enough for a member without a leader to say so (5 s) and for the next one to answer.
const LIMIT: Duration = Duration::from_secs(15);
/// A member leaves only when the others have agreed.
const CHANGE_LIMIT: Duration = Duration::from_secs(60);
/// A token for a join that begins right away.
const TOKEN_TTL: Duration = Duration::from_secs(300);

/// A connection to a lab's API, with a runtime of its own.
pub struct Api {
    runtime: Runtime,
    connection: Connection,
}

/// The identity of one object, from its kind.
#[must_use]
pub fn key(kind: &str, namespace: &str, name: &str) -> ObjectKey {
    let unknown =
        || ObjectKey { kind: kind.into(), namespace: namespace.into(), name: name.into(), group: String::new() };
    Resource::from_resource_name(kind).map_or_else(unknown, |kind| key_of(kind, namespace, name))
}

impl Api {
    /// As the administrator whose context the file holds.
    pub fn open(context_file: &Path) -> Result<Self> {
        let bad = |why: String| Error::format(context_file.display(), why);
        let connection = contexts::read(context_file)?.connect("lab").map_err(|e| bad(e.to_string()))?;
        Ok(Self { runtime: threaded_runtime(1)?, connection })
    }

    /// The connection, for who is async.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// The runtime, for who watches beside.
    #[must_use]
    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// One call, on whichever member answers it.
    fn call<Q, T, F, Fut>(&self, limit: Duration, request: Q, method: F) -> std::result::Result<T, Status>
    where
        Q: Clone,
        F: Fn(Chan, Q) -> Fut,
        Fut: Future<Output = std::result::Result<tonic::Response<T>, Status>>,
    {
        let reply = self.connection.call_within(stretched(limit), |chan| method(chan, request.clone()));
        self.runtime.block_on(reply).map(tonic::Response::into_inner)
    }

    /// Waits for a call of [`trellis_client`].
    pub fn wait<T>(&self, call: impl Future<Output = Result<T, trellis_client::Error>>) -> Result<T> {
        self.runtime.block_on(call).map_err(Error::client)
    }

    /// The client of a kind's objects, as JSON. An empty namespace stands for all.
    pub fn objects(&self, kind: Resource, namespace: &str) -> trellis_client::Api<Value> {
        self.dynamic(key_of(kind, namespace, ""))
    }

    pub(crate) fn dynamic(&self, key: ObjectKey) -> trellis_client::Api<Value> {
        trellis_client::Api::dynamic(&self.connection, key).timeout(LIMIT)
    }

    pub(crate) fn any(&self, kind: Resource, namespace: &str) -> trellis_client::Api<AnyObject> {
        trellis_client::Api::any(&self.connection, kind, namespace).timeout(LIMIT)
    }

    /// All objects of a kind, in all Namespaces.
    pub(crate) fn list_typed<T: Typed>(&self) -> Result<Vec<T>> {
        Ok(self.wait(self.any(T::RESOURCE, "").list())?.items.into_iter().filter_map(T::from_owned).collect())
    }

    /// Applies a manifest in namespace "default" unless it names another.
    pub fn apply(&self, manifest: &Value) -> Result<()> {
        let kind = manifest["kind"].as_str().unwrap_or_default();
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        let objects = self.dynamic(key(kind, manifest["metadata"]["namespace"].as_str().unwrap_or("default"), ""));
        self.wait(objects.patch(name, &PatchParams::default(), &Patch::ClientSideApply(manifest))).map(drop)
    }

    /// Starts the deletion of the object, if it exists.
    pub fn remove(&self, kind: Resource, namespace: &str, name: &str, grace_seconds: Option<i64>) -> Result<()> {
        self.wait(delete_if_exists(&self.objects(kind, namespace), name, grace_seconds))
    }

    /// The objects that match a label selector. An empty namespace or selector stands for all.
    pub fn list(&self, kind: &str, namespace: &str, selector: &str) -> Result<Vec<Value>> {
        Ok(self.wait(self.dynamic(key(kind, namespace, "")).labels(selector).list())?.items)
    }

    /// One object; none when there is none of that name.
    pub fn get(&self, kind: &str, namespace: &str, name: &str) -> Result<Option<Value>> {
        self.wait(self.dynamic(key(kind, namespace, "")).get_opt(name))
    }

    /// Applies a JSON merge patch.
    pub fn patch(&self, kind: &str, namespace: &str, name: &str, patch: &Value) -> Result<()> {
        let objects = self.dynamic(key(kind, namespace, ""));
        self.wait(objects.patch(name, &PatchParams::default(), &Patch::Merge(patch))).map(drop)
    }

    /// Deletes an object; none of that name is fine.
    pub fn delete(&self, kind: &str, namespace: &str, name: &str, grace_seconds: Option<i64>) -> Result<()> {
        self.wait(delete_if_exists(&self.dynamic(key(kind, namespace, "")), name, grace_seconds))
    }

    /// The control plane's members and who leads.
    pub fn status(&self) -> Result<StatusReply> {
        let reply = self.call(LIMIT, StatusRequest {}, |c, q| async move { ClusterClient::new(c).status(q).await });
        reply.map_err(Error::api("cluster status"))
    }

    /// Changes a cluster setting; `None` restores its default.
    pub fn set_setting(&self, name: &str, value: Option<&str>) -> Result<()> {
        self.set_settings(&BTreeMap::from([(name.to_owned(), value.map(str::to_owned))]))
    }

    /// Changes several settings in one transaction.
    pub fn set_settings(&self, values: &BTreeMap<String, Option<String>>) -> Result<()> {
        let changes = values.iter().map(|(name, value)| SettingChange { name: name.clone(), value: value.clone() });
        let request = UpdateSettingsRequest { changes: changes.collect() };
        let reply = self.call(LIMIT, request, |c, q| async move { ClusterSettingsClient::new(c).update(q).await });
        let names: Vec<&str> = values.keys().map(String::as_str).collect();
        reply.map(drop).map_err(Error::api(format!("set {}", names.join(", "))))
    }

    /// Every setting that the control plane knows; `None` stands for its default.
    pub fn settings(&self) -> Result<BTreeMap<String, Option<String>>> {
        let request = ListSettingsRequest::default();
        let reply = self.call(LIMIT, request, |c, q| async move { ClusterSettingsClient::new(c).list(q).await });
        let settings = reply.map_err(Error::api("list the settings"))?.settings;
        Ok(settings.into_iter().map(|s| (s.name, (s.value != s.default_value).then_some(s.value))).collect())
    }

    /// The trash of all nodes and Namespaces.
    pub(crate) fn trash(&self) -> Result<ListTrashReply> {
        let request = ListTrashRequest::default();
        let reply = self.call(CHANGE_LIMIT, request, |c, q| async move { VolumeTrashClient::new(c).list(q).await });
        reply.map_err(Error::api("list the trash"))
    }

    /// A token for one join.
    pub fn token(&self, control_plane: bool) -> Result<String> {
        let request = CreateTokenRequest { ttl_seconds: TOKEN_TTL.as_secs(), control_plane };
        let reply = self.call(LIMIT, request, |c, q| async move { ClusterClient::new(c).create_token(q).await });
        reply.map(|r| r.token).map_err(Error::api("create a join token"))
    }

    /// A bearer token for a ServiceAccount.
    pub(crate) fn service_account_token(&self, namespace: &str, name: &str, lifetime: Duration) -> Result<String> {
        let json = serde_json::json!({"spec": {"expirationSeconds": lifetime.as_secs()}}).to_string().into();
        let request = ServiceAccountTokenRequest { namespace: namespace.to_owned(), name: name.to_owned(), json };
        let what = format!("create a token for ServiceAccount {name}");
        let reply = self.call(LIMIT, request, |c, q| async move { AccessClient::new(c).request_token(q).await });
        let issued: Value = serde_json::from_slice(&reply.map_err(Error::api(what.clone()))?.json).unwrap_or_default();
        let token = issued["status"]["token"].as_str().map(str::to_owned);
        token.ok_or(Error::format(what, "the response has no token"))
    }

    /// Removes a member of the control plane.
    pub(crate) fn remove_member(&self, name: &str) -> Result<()> {
        let request = RemoveMemberRequest { member: name.to_owned() };
        let reply =
            self.call(CHANGE_LIMIT, request, |c, q| async move { ClusterClient::new(c).remove_member(q).await });
        reply.map(drop).map_err(Error::api(format!("remove member {name}")))
    }

    /// Lets a new machine take over the Node of this name, if there is one.
    pub(crate) fn replace_machine(&self, node: &str) -> Result<()> {
        let request = ReplaceMachineRequest { node: node.to_owned() };
        match self.call(LIMIT, request, |c, q| async move { RecoveryClient::new(c).replace_machine(q).await }) {
            Err(status) if status.code() != Code::NotFound => Err(Error::api(format!("replace node {node}"))(status)),
            _ => Ok(()),
        }
    }

    /// Succeeds if the node's agent answers.
    pub(crate) fn reach_agent(&self, node: &str) -> Result<()> {
        self.images(node).map(drop)
    }

    pub(crate) fn images(&self, node: &str) -> Result<Vec<Image>> {
        let request = ListImagesRequest { node: node.to_owned() };
        let reply = self.call(LIMIT, request, |c, q| async move { ImagesClient::new(c).list(q).await });
        Ok(reply.map_err(Error::api(format!("reach the agent of {node}")))?.images)
    }

    /// Makes every node copy these images from the nodes that have them, also one that joins later.
    pub(crate) fn import_to_all_nodes(&self, images: Vec<Image>) -> Result<()> {
        let request = PublishImagesRequest { images, all_nodes: true };
        let reply = self.call(CHANGE_LIMIT, request, |c, q| async move { ImageCatalogClient::new(c).publish(q).await });
        reply.map(drop).map_err(Error::api("import the images to all nodes"))
    }

    /// Gives a volume whose data is lost empty contents.
    pub fn abandon_volume(&self, volume: &str) -> Result<()> {
        let request = AbandonVolumeRequest { volume: volume.to_owned(), ..AbandonVolumeRequest::default() };
        let reply = self.call(CHANGE_LIMIT, request, |c, q| async move { VolumesClient::new(c).abandon(q).await });
        reply.map(drop).map_err(Error::api(format!("abandon volume {volume}")))
    }

    /// Names of the Nodes that are Ready.
    pub fn ready_nodes(&self) -> Result<Vec<String>> {
        let nodes = self.wait(self.objects(Resource::Node, "").list())?.items;
        let ready = nodes.iter().filter(|n| condition(n, "Ready") == Some("True"));
        Ok(ready.filter_map(|n| n["metadata"]["name"].as_str().map(str::to_owned)).collect())
    }
}

pub(crate) async fn delete_if_exists(
    objects: &trellis_client::Api<Value>,
    name: &str,
    grace_period_seconds: Option<i64>,
) -> Result<(), trellis_client::Error> {
    match objects.delete(name, &DeleteParams { grace_period_seconds, ..DeleteParams::default() }).await {
        Ok(_) | Err(trellis_client::Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The status of an object's condition.
#[must_use]
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a str> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions.iter().find(|c| c["type"] == kind)?["status"].as_str()
}

/// Whether a Pod is shown as NodeLost. It then gets no traffic, even if it is Ready.
#[must_use]
pub fn is_lost(pod: &Value) -> bool {
    condition(pod, "trellis.dev/NodeLost") == Some("True")
}
