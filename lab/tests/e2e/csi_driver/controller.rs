//! Provisions, attaches, resizes and deletes through the REST API, as Kubernetes' sidecars do.

use std::fs;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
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
            if claim["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"] == NAME {
                let name = format!("pvc-{}", text(&claim["metadata"]["uid"]));
                match volumes.iter().find(|volume| volume["metadata"]["name"] == name) {
                    None => self.provision(&claim, &name).await?,
                    Some(volume) => self.resize(&claim, volume).await?,
                }
            }
        }
        for attachment in self.list(ATTACHMENTS).await?.iter().filter(|one| one["spec"]["attacher"] == NAME) {
            self.attach_or_detach(attachment).await?;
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

    async fn provision(&self, claim: &Value, name: &str) -> Outcome {
        let (meta, spec) = (&claim["metadata"], &claim["spec"]);
        if meta["annotations"]["volume.kubernetes.io/selected-node"].is_null() {
            report_violation("asked to provision before a node was selected");
        }
        fs::create_dir_all(volume_path(name))?;
        let reachable = json!({"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": ["lab"]}]});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": NAME}},
            "spec": {"accessModes": spec["accessModes"], "capacity": spec["resources"]["requests"],
                "storageClassName": spec["storageClassName"], "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": meta["namespace"], "name": meta["name"], "uid": meta["uid"]},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [reachable]}},
                "csi": {"driver": NAME, "volumeHandle": name,
                    "nodeStageSecretRef": {"namespace": "kube-system", "name": "csi-stage"}}}});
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

    async fn attach_or_detach(&self, attachment: &Value) -> Outcome {
        let (meta, node) = (&attachment["metadata"], text(&attachment["spec"]["nodeName"]));
        let path = format!("{ATTACHMENTS}/{}", text(&meta["name"]));
        let marker = attachment_path(text(&attachment["spec"]["source"]["persistentVolumeName"]));
        let holder = fs::read_to_string(&marker).ok();
        if !meta["deletionTimestamp"].is_null() {
            if holder.as_deref() == Some(node) {
                fs::remove_file(&marker)?;
            }
            return self.patch(&path, json!({"metadata": {"finalizers": null}})).await;
        }
        if attachment["status"]["attached"] == true {
            return Ok(());
        }
        if let Some(other) = holder.filter(|other| other != node) {
            report_violation(&format!("asked to attach to {node} while attached to {other}"));
        }
        self.patch(&path, json!({"metadata": {"finalizers": ["csi.trellis.test/attacher"]}})).await?;
        fs::write(&marker, node)?;
        let status = json!({"attached": true, "attachmentMetadata": {"node": node}});
        self.patch(&format!("{path}/status"), json!({"status": status})).await
    }
}
