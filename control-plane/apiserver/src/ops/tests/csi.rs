//! What a node agent may do with the objects of CSI volumes.

use super::*;

#[track_caller]
fn forbidden(result: Result<Value, ApiError>) {
    assert!(matches!(result, Err(ApiError::Forbidden { .. })), "{result:?}");
}

async fn bed() -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL)]).await.unwrap();
    bed
}

/// Creates a claim that names the volume `pv`, and a Pod on `node` that mounts it. Returns the claim's uid.
async fn use_volume(bed: &Bed, name: &str, node: &str) -> Value {
    let spec =
        json!({"volumeName": "pv", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec});
    let mut user = pod(name);
    user["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    bed.create(Resource::Pod, &user).await.unwrap();
    bed.bind(name, node).await;
    bed.create(Resource::PersistentVolumeClaim, &claim).await.unwrap()["metadata"]["uid"].take()
}

#[tokio::test]
async fn an_agent_reads_only_the_node_secrets_of_its_own_pods_volumes() {
    let bed = bed().await;
    let uid = use_volume(&bed, "owner", "n1").await;
    use_volume(&bed, "impostor", "n2").await;
    let reference = |name: &str| json!({"namespace": "default", "name": name});
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "claimRef": {"namespace": "default", "name": "owner", "uid": uid},
        "csi": {"driver": "d", "volumeHandle": "h",
            "nodeStageSecretRef": reference("stage"), "controllerPublishSecretRef": reference("controller")}}});
    bed.create(Resource::PersistentVolume, &volume).await.unwrap();
    for name in ["stage", "controller"] {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
        bed.create(Resource::Secret, &secret).await.unwrap();
    }
    bed.get(&agent("n1"), &target(Resource::Secret, "stage")).await.unwrap();
    forbidden(bed.get(&agent("n1"), &target(Resource::Secret, "controller")).await);
    forbidden(bed.get(&agent("n2"), &target(Resource::Secret, "stage")).await);

    let (claim, grown) =
        (target(Resource::PersistentVolumeClaim, "owner"), json!({"status": {"capacity": {"storage": "2Gi"}}}));
    bed.patch(&agent("n1"), &claim, Part::Status, grown.clone()).await.unwrap();
    forbidden(bed.patch(&agent("n2"), &claim, Part::Status, grown).await);
    forbidden(bed.patch(&agent("n1"), &claim, Part::Status, json!({"status": {"phase": "Bound"}})).await);
}

#[tokio::test]
async fn an_agent_has_only_its_own_csi_node_and_attachments() {
    let bed = bed().await;
    let csi_node = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": "n1"},
        "spec": {"drivers": []}});
    let own = Target::new(Resource::CSINode, "", "n1");
    let (json, options) = (csi_node.to_string(), WriteOptions::default());
    forbidden(
        bed.ops
            .write(Call::new(&agent("n2"), &own, &options), WriteRequest::create(json.as_bytes()))
            .await
            .map(|answer| read(&answer)),
    );
    bed.ops.write(Call::new(&agent("n1"), &own, &options), WriteRequest::create(json.as_bytes())).await.unwrap();
    forbidden(bed.get(&agent("n2"), &own).await);

    let attachment = json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": {"name": "a"},
        "spec": {"attacher": "d", "nodeName": "n1", "source": {"persistentVolumeName": "pv"}}});
    bed.create(Resource::VolumeAttachment, &attachment).await.unwrap();
    let attachment = Target::new(Resource::VolumeAttachment, "", "a");
    bed.get(&agent("n1"), &attachment).await.unwrap();
    forbidden(bed.get(&agent("n2"), &attachment).await);
    forbidden(bed.patch(&agent("n1"), &attachment, Part::Status, json!({"status": {"attached": true}})).await);
}
