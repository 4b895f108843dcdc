//! Provisions, attaches, resizes and deletes through the REST API, as Kubernetes' sidecars do.

use std::fs;
use std::time::Duration;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node, PersistentVolumeClaim, Pod, SecretReference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use trellis_client::object::{Named, Parts};
use trellis_lab_core::disk::csi::objects;
use trellis_proto::csi::attachment_name;

use super::{FAILOVER_LABEL, NAME, TOPOLOGY_KEY, attachment_path, report_violation, volume_path};

const NAMESPACE: &str = "/api/v1/namespaces/default";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

struct Api(kube::Client);

pub async fn run() {
    let api = Api(kube::Client::try_from(kube::Config::incluster().unwrap()).unwrap());
    loop {
        match tokio::time::timeout(Duration::from_secs(5), api.reconcile()).await {
            Ok(Ok(())) => {}
            failure => eprintln!("{failure:?}"),
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Api {
    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> Outcome<Value> {
        let format = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = hyper::Request::builder().method(method).uri(path).header("content-type", format);
        let request = request.body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())?;
        Ok(serde_json::from_str(&self.0.request_text(request).await?)?)
    }

    async fn list(&self, path: &str) -> Outcome<Vec<Value>> {
        Ok(self.send("GET", path, None).await?["items"].as_array().cloned().unwrap_or_default())
    }

    async fn patch(&self, path: &str, patch: Value) -> Outcome {
        self.send("PATCH", path, Some(patch)).await.map(drop)
    }

    async fn reconcile(&self) -> Outcome {
        let volumes = self.list(VOLUMES).await?;
        for claim in self.list("/api/v1/persistentvolumeclaims").await? {
            let typed: PersistentVolumeClaim = serde_json::from_value(claim.clone())?;
            if objects::is_requested_from(&typed, NAME) {
                let name = objects::volume_name(&typed);
                match volumes.iter().find(|volume| volume["metadata"]["name"] == name) {
                    None => self.provision(&typed).await?,
                    Some(volume) => self.resize(&claim, volume).await?,
                }
            }
        }
        for attachment in self.list(ATTACHMENTS).await?.into_iter().filter(|one| one["spec"]["attacher"] == NAME) {
            self.attach_or_detach(&serde_json::from_value(attachment)?).await?;
        }
        for volume in volumes.iter().filter(|volume| volume["spec"]["csi"]["driver"] == NAME) {
            let name = text(&volume["metadata"]["name"]);
            if volume["status"]["phase"] == "Released" && !attachment_path(name).exists() {
                drop(fs::remove_dir_all(volume_path(name)));
                self.send("DELETE", &format!("{VOLUMES}/{name}"), None).await?;
            }
        }
        for pod in self.list(&format!("{NAMESPACE}/pods?labelSelector={FAILOVER_LABEL}")).await? {
            self.release_if_node_is_down(&serde_json::from_value(pod)?).await?;
        }
        Ok(())
    }

    /// Like Longhorn's `node-down-pod-deletion-policy`: detaches the volumes of a terminating Pod on a node that is
    /// down, and removes the Pod once they are detached and its grace period is over.
    async fn release_if_node_is_down(&self, pod: &Pod) -> Outcome {
        let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let (Some(node_name), Some(deadline)) = (node_name, &pod.metadata.deletion_timestamp) else { return Ok(()) };
        let node: Node = serde_json::from_value(self.send("GET", &format!("/api/v1/nodes/{node_name}"), None).await?)?;
        let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
        if conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True") {
            return Ok(());
        }
        let attachments = self.list(ATTACHMENTS).await?;
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for claim in volumes.filter_map(|volume| Some(&volume.persistent_volume_claim.as_ref()?.claim_name)) {
            let claim = self.send("GET", &format!("{NAMESPACE}/persistentvolumeclaims/{claim}"), None).await?;
            let claim: PersistentVolumeClaim = serde_json::from_value(claim)?;
            let handle = claim.spec.and_then(|spec| spec.volume_name).unwrap_or_default();
            let name = attachment_name(NAME, &handle, node_name);
            if attachments.iter().any(|attachment| attachment["metadata"]["name"] == name) {
                return self.send("DELETE", &format!("{ATTACHMENTS}/{name}"), None).await.map(drop);
            }
        }
        if deadline.0 <= Timestamp::now() {
            let path = format!("{NAMESPACE}/pods/{}", pod.metadata.name.as_deref().unwrap_or_default());
            let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": pod.metadata.uid}});
            self.send("DELETE", &path, Some(options)).await?;
        }
        Ok(())
    }

    async fn provision(&self, claim: &PersistentVolumeClaim) -> Outcome {
        if claim.annotation("volume.kubernetes.io/selected-node").is_none() {
            report_violation("asked to provision before a node was selected");
        }
        fs::create_dir_all(volume_path(&objects::volume_name(claim)))?;
        let secret = SecretReference { namespace: Some("kube-system".to_owned()), name: Some("csi-stage".to_owned()) };
        let source = CSIPersistentVolumeSource {
            driver: NAME.to_owned(),
            node_stage_secret_ref: Some(secret),
            ..CSIPersistentVolumeSource::default()
        };
        let requests = claim.spec().resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let size = requests.ok_or("the claim requests nothing")?["storage"].clone();
        let mut volume = serde_json::to_value(objects::volume_for(claim, source, size))?;
        let reachable = json!({"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": ["lab"]}]});
        volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [reachable]}});
        self.send("POST", VOLUMES, Some(volume)).await.map(drop)
    }

    async fn resize(&self, claim: &Value, volume: &Value) -> Outcome {
        let wanted = &claim["spec"]["resources"]["requests"];
        if *wanted == volume["spec"]["capacity"] {
            return Ok(());
        }
        self.patch(&format!("{VOLUMES}/{}", text(&volume["metadata"]["name"])), json!({"spec": {"capacity": wanted}}))
            .await?;
        let (namespace, name) = (text(&claim["metadata"]["namespace"]), text(&claim["metadata"]["name"]));
        let status = json!({"allocatedResources": wanted, "allocatedResourceStatuses": {"storage": "NodeResizePending"},
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}]});
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}/status");
        self.patch(&path, json!({"status": status})).await
    }

    async fn attach_or_detach(&self, attachment: &VolumeAttachment) -> Outcome {
        let node = attachment.spec.node_name.as_str();
        let path = format!("{ATTACHMENTS}/{}", attachment.name());
        let marker = attachment_path(attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default());
        let holder = fs::read_to_string(&marker).ok();
        let finalizer = objects::attacher_finalizer(NAME);
        if attachment.is_deleted() {
            if holder.as_deref() == Some(node) {
                fs::remove_file(&marker)?;
            }
            let Some(patch) = objects::remove_finalizer(&attachment.metadata, &finalizer) else { return Ok(()) };
            return self.patch(&path, patch).await;
        }
        if objects::is_attached(attachment) {
            return Ok(());
        }
        if let Some(other) = holder.filter(|other| other != node) {
            report_violation(&format!("asked to attach to {node} while attached to {other}"));
        }
        if let Some(patch) = objects::add_finalizer(&attachment.metadata, &finalizer) {
            self.patch(&path, patch).await?;
        }
        fs::write(&marker, node)?;
        let status = json!({"attached": true, "attachmentMetadata": {"node": node}});
        self.patch(&format!("{path}/status"), json!({"status": status})).await
    }
}
