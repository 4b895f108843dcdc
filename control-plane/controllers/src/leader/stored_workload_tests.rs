//! The rules that have become stricter since a release, each against a workload that the release stored.
#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};
use trellis_apiserver::ops::encode::encode;
use trellis_apiserver::ops::{Admission, ApiError, Backend as _, Change};
use trellis_model::Resource::{self, DaemonSet, Deployment, Job, StatefulSet};
use trellis_model::capabilities::Capabilities;
use trellis_model::{AnyObject, Subresource, merge};
use trellis_store::{Command, Op, When};

use crate::reconcile::{ObjectKey, Write};
use crate::simulation::{Sim, admission, latest_level, node, object};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Patches of a Pod template that a release up to 0.5 accepted.
fn refused_templates() -> Vec<Value> {
    let spec = |spec: Value| json!({"spec": spec});
    let metadata = |metadata: Value| json!({"metadata": metadata});
    let spread = |skew: i32, key: &str| {
        json!({"topologySpreadConstraints": [{"maxSkew": skew, "topologyKey": "zone", "labelSelector": {},
            "whenUnsatisfiable": "ScheduleAnyway", "matchLabelKeys": ["app", key]}]})
    };
    let (linux, windows) = (json!({"name": "linux"}), json!({"windowsOptions": {"runAsUserName": "web"}}));
    let container = json!({"name": "c", "image": "web", "securityContext": windows});
    let volume = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec("Not_A_Name")}}});
    let term = json!({"topologyKey": "zone"});
    let restarting = json!({"name": "c", "image": "web", "restartPolicyRules": [{"action": "Stop"}]});
    vec![
        spec(json!({"hostUsers": false, "hostPID": true})),
        spec(json!({"resources": {"requests": {"cpu": "1000"}, "limits": {"cpu": "1"}}})),
        spec(json!({"hostnameOverride": "Not_A_Name"})),
        spec(json!({"containers": [restarting]})),
        spec(json!({"runtimeClassName": "runc"})),
        spec(json!({"runtimeClassName": "nvidia", "overhead": {"cpu": "10m"}})),
        spec(json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]})),
        spec(json!({"os": {"name": "Linux"}})),
        spec(json!({"os": {"name": ""}})),
        spec(json!({"os": {"name": "windows"}})),
        spec(json!({"os": linux, "securityContext": windows})),
        spec(json!({"os": linux, "containers": [container]})),
        spec(json!({"overhead": {"cpu": "-1", "memory": "1Mi"}})),
        spec(spread(1, "not a key")),
        spec(json!({"volumes": [volume]})),
        metadata(json!({"finalizers": ["orphan", "foregroundDeletion"]})),
        spec(json!({"preemptionPolicy": "never"})),
        spec(spread(0, "tier")),
        spec(json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": []}}}})),
        spec(json!({"affinity": {"podAffinity": {REQUIRED: vec![&term; 65]}}})),
        spec(json!({"affinity": {"podAntiAffinity": {PREFERRED: [{"weight": 200, "podAffinityTerm": term}]}}})),
        metadata(json!({"annotations": {"trellis.dev/fence-after": "1"}})),
        metadata(json!({"annotations": {"trellis.dev/disk-read-iops": "0"}})),
    ]
}

fn claim_spec(attributes_class: &str) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        "volumeAttributesClassName": attributes_class})
}

fn with_class(name: &str) -> Value {
    json!({"spec": {"runtimeClassName": name}})
}

/// A workload named `web` with one Pod, or that Pod.
fn manifest(kind: Resource, patch: &Value) -> Value {
    let labels = json!({"app": "web"});
    let mut template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "web"}],
        "securityContext": {"runAsUser": 7}, "restartPolicy": if kind == Job { "Never" } else { "Always" }}});
    merge::rfc7386(&mut template, patch);
    let mut manifest = match kind {
        Resource::Pod => template,
        Job => json!({"spec": {"template": template}}),
        _ => json!({"spec": {"selector": {"matchLabels": labels}, "template": template}}),
    };
    let metadata = json!({"namespace": "default", "name": "web"});
    merge::rfc7386(
        &mut manifest,
        &json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata}),
    );
    manifest
}

fn cluster(level: u32) -> Sim {
    let mut sim = Sim::at_level(level).with_live_nodes();
    let mut node = node("n0", "4", "8Gi");
    node.status.as_mut().unwrap().declared_features = Some(Capabilities::supported().names());
    sim.create(node);
    sim
}

fn put(sim: &Sim, object: &AnyObject) {
    let encoded = encode(object, admission().sealer()).unwrap();
    let command = Command::new(1, vec![Op::Put { key: encoded.key, when: When::Absent, object: encoded.stored }]);
    assert!(sim.backend.propose(command).now_or_never().unwrap().unwrap().done().is_some());
}

/// Stores an object without validation, and with its empty lists.
fn store_as_released(sim: &Sim, manifest: &Value) {
    let kind = AnyObject::kind_of_value(manifest).unwrap();
    let mut object = AnyObject::decode(kind, manifest.to_string().as_bytes()).unwrap();
    let meta = object.meta_mut();
    (meta.uid, meta.generation, meta.creation_timestamp) = (Some("released".into()), Some(1), Some(sim.now.time()));
    object.set_defaults();
    object.prepare_create();
    put(sim, &object);
}

fn upgraded(level: u32, manifest: &Value) -> Sim {
    let mut sim = cluster(level);
    store_as_released(&sim, manifest);
    sim.set_feature_level(latest_level());
    sim.restart_leader();
    sim
}

fn api(sim: &Sim) -> Admission {
    admission().with_plugins(sim.backend.store().clone())
}

/// Patches `web` as a client does, and returns the warnings.
fn patch(sim: &mut Sim, kind: Resource, part: Subresource, patch: Value) -> Result<Vec<String>, ApiError> {
    let namespace = if kind.namespaced() { "default" } else { "" };
    let (old, revision) = sim.get(&ObjectKey::new(kind, namespace, "web")).unwrap();
    let mut new = old.to_value();
    merge::rfc7386(&mut new, &patch);
    let Change::Put(prepared) = api(sim).prepare_update(&old, object(new), part)? else { return Ok(Vec::new()) };
    sim.commit(vec![Write::Update { object: prepared.object, revision }]);
    Ok(prepared.warnings)
}

fn edit_template(sim: &mut Sim, template: Value) -> Result<Vec<String>, ApiError> {
    patch(sim, Deployment, Subresource::Main, json!({"spec": {"template": template}}))
}

fn running(sim: &mut Sim) -> Vec<Pod> {
    sim.run();
    let mut pods = sim.pods();
    pods.retain(|pod| crate::controllers::pods::phase(pod) == "Running");
    pods
}

fn events(sim: &Sim, reason: &str) -> Vec<Event> {
    sim.list::<Event>().into_iter().filter(|event| event.reason.as_deref() == Some(reason)).collect()
}

#[track_caller]
fn assert_event(sim: &Sim, reason: &str, text: &str) {
    let found = events(sim, reason);
    assert!(found.iter().any(|event| event.message.as_ref().unwrap().contains(text)), "{text}: {found:?}");
}

#[test]
fn a_stored_workload_gets_the_same_pods_as_a_new_one() {
    let context = json!({"capabilities": {"add": ["ALL"], "drop": ["ALL", "KILL"]}, "procMount": "Unmasked"});
    let container = json!({"name": "c", "image": "web", "restartPolicy": "Never", "securityContext": context});
    let spec = json!({"hostUsers": false, "resources": {"limits": {"cpu": "1"}}, "containers": [container]});
    let deployment = manifest(Deployment, &json!({"spec": spec}));
    let seen = |sim: &mut Sim| {
        let pod = AnyObject::from(running(sim).remove(0)).to_value();
        let container = &pod["spec"]["containers"][0];
        json!({"annotations": pod["metadata"]["annotations"], "hostUsers": pod["spec"]["hostUsers"],
            "cpu": pod["spec"]["resources"]["limits"]["cpu"], "restartPolicy": container["restartPolicy"],
            "securityContext": container["securityContext"]})
    };
    let mut new = cluster(latest_level());
    new.run();
    new.apply(deployment.clone());
    let expected = seen(&mut new);
    assert_eq!(expected["hostUsers"], false);
    assert_eq!(expected["securityContext"], context);
    assert_eq!(seen(&mut upgraded(2, &deployment)), expected);

    patch(&mut new, Deployment, Subresource::Main, json!({"spec": {"replicas": 6}})).unwrap();
    assert_eq!(running(&mut new).len(), 4, "the scheduler counts the Pod-level requests");
}

#[test]
fn a_stored_workload_with_a_missing_class_says_so_and_can_be_corrected() {
    let mut sim = upgraded(2, &manifest(Deployment, &with_class("runc")));
    sim.allow_refusals = true;
    assert_eq!(running(&mut sim), []);
    assert_event(&sim, "FailedCreate", "RuntimeClass \"runc\" not found");

    edit_template(&mut sim, json!({"spec": {"runtimeClassName": null}})).unwrap();
    assert_eq!(running(&mut sim).len(), 1);
}

#[test]
fn a_stored_claim_template_with_an_invalid_source_still_gets_its_claim() {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        "dataSource": {"kind": "PersistentVolumeClaim", "name": ""}});
    let mut set = manifest(StatefulSet, &json!({}));
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    let mut sim = upgraded(5, &set);
    sim.run();
    let created: PersistentVolumeClaim = sim.find("default", "data-web-0").unwrap();
    assert_eq!(created.spec.unwrap().data_source.unwrap().kind, "PersistentVolumeClaim");
}

#[test]
fn a_new_pod_is_refused() {
    let sim = cluster(latest_level());
    let create = |template: &Value| api(&sim).prepare_create(object(manifest(Resource::Pod, template)), sim.now.wall);
    create(&json!({})).unwrap();
    for template in refused_templates() {
        assert!(matches!(create(&template), Err(ApiError::Invalid { .. } | ApiError::Forbidden { .. })), "{template}");
    }
}

#[test]
fn missing_accounts_and_priority_classes_and_empty_lists_change_nothing() {
    let template =
        json!({"spec": {"serviceAccountName": "a", "priorityClassName": "a", "volumes": [], "nodeSelector": {}}});
    for kind in [Deployment, StatefulSet, DaemonSet, Job] {
        let mut sim = upgraded(2, &manifest(kind, &template));
        let before = running(&mut sim);
        patch(&mut sim, kind, Subresource::Main, json!({"metadata": {"labels": {"a": "b"}}})).unwrap();
        assert_eq!((running(&mut sim), before.len()), (before, 1), "{kind}");
    }
}

#[test]
fn stored_objects_take_status_writes_and_lose_their_finalizers() {
    let other = |kind: Resource, mut fields: Value| {
        let metadata = json!({"name": "web", "namespace": kind.namespaced().then_some("default")});
        merge::rfc7386(
            &mut fields,
            &json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata}),
        );
        fields
    };
    let event = json!({"apiVersion": "v1", "kind": "Event", "name": "e", "uid": "e"});
    let mut manifests = vec![
        other(Resource::LimitRange, json!({"spec": {"limits": [{"type": "Container", "max": {"gpu": "1"}}]}})),
        other(
            Resource::StorageClass,
            json!({"provisioner": "trellis.dev/local", "parameters": {"enforceSize": "yes"}}),
        ),
        other(Resource::PersistentVolumeClaim, json!({"spec": claim_spec("Not_A_Name")})),
        other(Resource::PersistentVolume, json!({"spec": {"csi": {"driver": "", "volumeHandle": ""}}})),
        other(Resource::ConfigMap, json!({"metadata": {"ownerReferences": [event]}, "immutable": true, "data": {}})),
        manifest(Resource::Pod, &json!({"spec": {"volumes": [{"name": "v", "csi": {"driver": ""}}]}})),
    ];
    for template in refused_templates() {
        manifests.extend([Resource::Pod, Job].map(|kind| manifest(kind, &template)));
    }
    for mut manifest in manifests {
        println!("{manifest}");
        manifest["metadata"]["finalizers"] = json!(["example.com/hold", "orphan", "foregroundDeletion"]);
        let (kind, mut sim) = (AnyObject::kind_of_value(&manifest).unwrap(), upgraded(2, &manifest));
        patch(&mut sim, kind, Subresource::Status, json!({"metadata": {"labels": {"a": "b"}}})).unwrap();
        patch(&mut sim, kind, Subresource::Main, json!({"metadata": {"finalizers": null}})).unwrap();
        assert_eq!(sim.all(kind)[0].meta().finalizers, None);
    }
}

#[test]
fn a_default_that_a_release_did_not_store_is_no_change_of_an_immutable_field() {
    let mut sim = cluster(latest_level());
    let volumes = json!([{"name": "v", "image": {"reference": "data:1"}}]);
    put(
        &sim,
        &object(manifest(Resource::Pod, &json!({"metadata": {"uid": "released"}, "spec": {"volumes": volumes}}))),
    );
    patch(&mut sim, Resource::Pod, Subresource::Main, json!({"spec": {"hostname": "other"}})).unwrap_err();
    patch(&mut sim, Resource::Pod, Subresource::Status, json!({"status": {"phase": "Failed"}})).unwrap();
}

#[test]
fn a_node_path_that_a_release_ignored_stays_ignored() {
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "web"},
        "provisioner": "rancher.io/local-path", "parameters": {"nodePath": "/data"}});
    let edit = json!({"metadata": {"labels": {"a": "b"}}});
    let warnings = patch(&mut upgraded(3, &class), Resource::StorageClass, Subresource::Main, edit).unwrap();
    assert!(warnings.iter().any(|warning| warning.contains("nodePath: ignored")), "{warnings:?}");
}

#[test]
fn a_pod_cannot_name_a_node_without_user_namespaces() {
    let mut sim = cluster(latest_level());
    sim.create(node("older", "4", "8Gi"));
    let create = |node: &str, host_users: bool| {
        let pod = manifest(Resource::Pod, &json!({"spec": {"nodeName": node, "hostUsers": host_users}}));
        api(&sim).prepare_create(object(pod), sim.now.time().0).err().map(|error| error.to_string())
    };
    assert_eq!((create("n0", false), create("older", true)), (None, None));
    let refusal = create("older", false).unwrap();
    assert!(refusal.contains("node older does not support user namespaces"), "{refusal}");
}
