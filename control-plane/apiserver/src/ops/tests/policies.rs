//! The admission plugins that restrict a Namespace, and what an agent may read of storage.

use super::*;

async fn bed_with(kind: Resource, spec: Value) -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(2)]).await.unwrap();
    let object =
        json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "x"}, "spec": spec});
    bed.create(kind, &object).await.unwrap();
    bed
}

fn pod_with(name: &str, field: &str, value: Value) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0][field] = value;
    pod
}

#[tokio::test]
async fn a_limit_range_fills_in_defaults_and_refuses_what_exceeds_it() {
    let limits =
        json!({"limits": [{"type": "Container", "max": {"memory": "1Gi"}, "defaultRequest": {"memory": "64Mi"}}]});
    let bed = bed_with(Resource::LimitRange, limits).await;
    let made = bed.create(Resource::Pod, &pod("a")).await.unwrap();
    assert_eq!(
        made["spec"]["containers"][0]["resources"],
        json!({"limits": {"memory": "1Gi"}, "requests": {"memory": "64Mi"}})
    );
    assert_eq!(made["status"]["qosClass"], "Burstable");
    let large = pod_with("b", "resources", json!({"limits": {"memory": "2Gi"}}));
    let error = bed.create(Resource::Pod, &large).await.unwrap_err().to_string();
    assert!(error.contains("maximum memory usage per Container is 1Gi, but limit is 2Gi"), "{error}");
}

#[tokio::test]
async fn a_quota_is_charged_in_the_transaction_of_the_create() {
    let bed = bed_with(Resource::ResourceQuota, json!({"hard": {"requests.cpu": "1"}})).await;
    let (quota, half) = (target(Resource::ResourceQuota, "x"), json!({"requests": {"cpu": "500m"}}));
    let refusal = async |pod: Value| bed.create(Resource::Pod, &pod).await.unwrap_err().to_string();
    assert!(refusal(pod_with("a", "resources", half.clone())).await.contains("status unknown for quota: x"));
    bed.patch(&admin(), &quota, Part::Status, json!({"status": {"used": {"requests.cpu": "0"}}})).await.unwrap();
    assert!(refusal(pod("a")).await.contains("must specify requests.cpu for: a"));
    for name in ["a", "b"] {
        bed.create(Resource::Pod, &pod_with(name, "resources", half.clone())).await.unwrap();
    }
    let error = refusal(pod_with("c", "resources", half.clone())).await;
    assert!(error.ends_with("requested: requests.cpu=500m, used: requests.cpu=1, limited: requests.cpu=1"), "{error}");
    bed.patch(&admin(), &target(Resource::Pod, "a"), Part::Main, json!({"metadata": {"labels": {"a": "b"}}}))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_restricted_namespace_refuses_new_privileged_pods_and_leaves_running_ones_editable() {
    let bed = Bed::new().await;
    let privileged = |name| pod_with(name, "securityContext", json!({"privileged": true}));
    bed.create(Resource::Pod, &privileged("old")).await.unwrap();
    let namespace = target(Resource::Namespace, "default");
    let enforce = |level: &str| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
    assert!(bed.patch(&admin(), &namespace, Part::Main, enforce("strict")).await.is_err());
    let patch = enforce("restricted").to_string();
    let answer = bed
        .ops
        .write(
            Call::new(&admin(), &namespace, &WriteOptions::default()),
            WriteRequest::merge_patch(Part::Main, patch.as_bytes()),
        )
        .await
        .unwrap();
    assert!(answer.warnings[0].starts_with("existing Pod \"old\" would violate"), "{:?}", answer.warnings);
    let error = bed.create(Resource::Pod, &privileged("new")).await.unwrap_err().to_string();
    assert!(error.contains("container \"a\" must not set securityContext.privileged=true"), "{error}");
    let old = target(Resource::Pod, "old");
    bed.patch(&admin(), &old, Part::Main, json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    let new_image = json!({"spec": {"containers": [{"name": "a", "image": "i:2", "imagePullPolicy": "IfNotPresent", "securityContext": {"privileged": true}}]}});
    assert!(matches!(bed.patch(&admin(), &old, Part::Main, new_image).await, Err(ApiError::Forbidden { .. })));
}

#[tokio::test]
async fn an_agent_reads_only_the_claims_and_volumes_of_its_pods() {
    let size = json!({"storage": "1Gi"});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}, "volumeName": "v"});
    let bed = bed_with(Resource::PersistentVolumeClaim, claim).await;
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": {"path": "/v"}, "claimRef": {"namespace": "default", "name": "x"}}});
    bed.create(Resource::PersistentVolume, &volume).await.unwrap();
    let mut user = pod("a");
    user["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "x"}}]);
    bed.create(Resource::Pod, &user).await.unwrap();
    bed.bind("a", "n1").await;
    for object in [target(Resource::PersistentVolumeClaim, "x"), target(Resource::PersistentVolume, "v")] {
        bed.get(&agent("n1"), &object).await.unwrap();
        assert!(matches!(bed.get(&agent("n2"), &object).await, Err(ApiError::Forbidden { .. })));
    }
}

#[tokio::test]
async fn evictions_stop_at_the_budget() {
    let bed = bed_with(
        Resource::PodDisruptionBudget,
        json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}}),
    )
    .await;
    bed.create(Resource::Node, &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}})).await.unwrap();
    for (name, ready) in [("a", "True"), ("b", "True"), ("c", "True"), ("unready", "False")] {
        bed.create(Resource::Pod, &pod(name)).await.unwrap();
        bed.bind(name, "n1").await;
        let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}});
        bed.patch(&admin(), &target(Resource::Pod, name), Part::Status, status).await.unwrap();
    }
    let (caller, args, options) = (admin(), DeleteArgs::default(), WriteOptions::default());
    let evict = async |name: &str| bed.ops.evict(&caller, &target(Resource::Pod, name), &args, &options).await;
    // Planned before the eviction of "a", as by a concurrent call.
    let b = encode::decode(&bed.ops.store().get(&target(Resource::Pod, "b").key()).unwrap(), bed.ops.sealer()).unwrap();
    let concurrent = bed.ops.charge_budget(&b).unwrap().unwrap();
    evict("a").await.unwrap();
    assert!(matches!(bed.ops.commit(None, vec![concurrent]).await.unwrap(), Committed::Failed { .. }));
    let error = evict("b").await.unwrap_err().to_string();
    assert!(error.ends_with("it needs 2 healthy pods and has 2 currently"), "{error}");
    evict("a").await.unwrap();
    evict("unready").await.unwrap();
}

#[tokio::test]
async fn a_resize_changes_only_cpu_and_memory_and_only_through_its_subresource() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod_with("a", "resources", json!({"requests": {"cpu": "1"}}))).await.unwrap();
    let patch = async |part, resources: Value| {
        let patch = json!({"spec": {"containers": [{"name": "a", "image": "other", "resources": resources}]}});
        bed.patch(&admin(), &target(Resource::Pod, "a"), part, patch).await
    };
    let more = json!({"requests": {"cpu": "2"}});
    assert!(patch(Part::Main, more.clone()).await.is_err());
    let resized = patch(Part::Resize, more.clone()).await.unwrap();
    let container = &resized["spec"]["containers"][0];
    assert_eq!(
        (&container["resources"], &container["image"], &resized["metadata"]["generation"]),
        (&more, &json!("i:1"), &json!(2))
    );
    for (resources, why) in [
        (json!({"requests": {"memory": "1Gi"}}), "cannot be removed"),
        (json!({"requests": {"cpu": "2", "ephemeral-storage": "1Gi"}}), "only cpu and memory"),
        (json!({"limits": {"cpu": "2", "memory": "1Gi"}}), "QOS Class may not change"),
    ] {
        let error = patch(Part::Resize, resources).await.unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[tokio::test]
async fn a_restricted_namespace_admits_root_only_where_a_user_namespace_is_certain() {
    let bed = Bed::new().await;
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    bed.patch(&admin(), &target(Resource::Namespace, "default"), Part::Main, labels).await.unwrap();
    let context = |non_root: bool| {
        json!({"runAsNonRoot": non_root, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}})
    };
    let isolated = |name, non_root| {
        let mut pod = pod_with(name, "securityContext", context(non_root));
        pod["spec"]["hostUsers"] = json!(false);
        pod
    };
    bed.create(Resource::Pod, &isolated("root", false)).await.unwrap();
    bed.create(Resource::Pod, &isolated("user", true)).await.unwrap();
    let debug =
        json!({"spec": {"ephemeralContainers": [{"name": "d", "image": "i", "securityContext": context(false)}]}});
    bed.patch(&admin(), &target(Resource::Pod, "root"), Part::EphemeralContainers, debug.clone()).await.unwrap();
    let error = refused(bed.patch(&admin(), &target(Resource::Pod, "user"), Part::EphemeralContainers, debug).await);
    assert!(error.to_string().contains("added to a non-root Pod"), "{error}");
}
