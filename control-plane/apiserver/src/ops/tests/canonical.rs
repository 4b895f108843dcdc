//! The canonical form in writes, also of objects that an earlier release stored as written.

use trellis_model::AnyObject;

use super::*;

const WORKLOADS: [Resource; 5] =
    [Resource::Deployment, Resource::StatefulSet, Resource::DaemonSet, Resource::Job, Resource::Pod];

fn manifest(kind: Resource) -> Value {
    let container = json!({"name": "a", "image": "i:1", "tty": false,
        "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}],
        "resources": {"limits": {"cpu": "0.5", "memory": "1024Mi"}, "requests": {"cpu": "0.0001"}}});
    let restart = if kind == Resource::Job { "Never" } else { "Always" };
    let pod =
        json!({"containers": [container], "hostNetwork": false, "priorityClassName": "", "restartPolicy": restart});
    let labels = json!({"app": "web"});
    let mut spec =
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    match kind {
        Resource::Pod => spec = pod,
        Resource::Job => spec["manualSelector"] = true.into(),
        _ => spec["minReadySeconds"] = 0.into(),
    }
    json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "web", "namespace": "default"},
        "spec": spec})
}

fn as_go_client(kind: Resource, mut object: Value) -> Value {
    trellis_model::canonical::canonicalize(kind, &mut object);
    object
}

impl Bed {
    pub(super) async fn at_latest_level() -> Self {
        let bed = Self::new().await;
        bed.ops.commit(None, vec![Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL)]).await.unwrap();
        bed
    }

    async fn store_as_written(&self, kind: Resource) -> Value {
        let (object, _) = AnyObject::from_value(kind, &manifest(kind)).unwrap();
        let prepared = self.ops.admission().prepare_create(object, now()).unwrap();
        let put = Op::Put { key: prepared.key, when: trellis_store::When::Absent, object: prepared.stored };
        self.ops.commit(None, vec![put]).await.unwrap();
        let stored = self.get(&admin(), &target(kind, "web")).await.unwrap();
        assert!(stored.to_string().contains("1024Mi"));
        stored
    }

    /// A REST patch, or without its type an update.
    async fn write_as(&self, manager: &str, kind: Resource, patch: Option<PatchType>, body: &Value) -> Value {
        let fields = FieldOptions { manager: manager.to_owned(), ..FieldOptions::default() };
        let (caller, target, options) = (admin(), target(kind, "web"), WriteOptions::default());
        let body = body.to_string().into_bytes();
        let action = patch.map_or(Action::Update(Part::Main), |patch| Action::Patch(patch, Part::Main));
        let request = WriteRequest { action, body: &body, fields: Some(&fields) };
        let answer = self.ops.write(Call::new(&caller, &target, &options), request).await;
        read(&answer.unwrap())
    }
}

#[tokio::test]
async fn new_objects_are_canonical_and_a_go_clients_update_changes_nothing() {
    for kind in WORKLOADS {
        let created = Bed::at_latest_level().await.create(kind, &manifest(kind)).await.unwrap();
        let bed = Bed::at_latest_level().await;
        let applied = bed.write_as("helm", kind, Some(PatchType::Apply), &manifest(kind)).await;
        for object in [&created, &applied] {
            assert_eq!(as_go_client(kind, object.clone()), *object);
            assert!(object.to_string().contains(r#"{"cpu":"500m","memory":"1Gi"}"#), "{object}");
        }
        assert_eq!(bed.write_as("operator", kind, None, &applied).await, applied);
        assert_eq!(bed.write_as("helm", kind, Some(PatchType::Apply), &manifest(kind)).await, applied);
    }
}

#[tokio::test]
async fn an_unchanged_spec_keeps_its_old_spelling_generation_and_owners() {
    for kind in WORKLOADS {
        let (bed, manifest) = (Bed::at_latest_level().await, manifest(kind));
        let stored = bed.store_as_written(kind).await;
        let applied = bed.write_as("helm", kind, Some(PatchType::Apply), &manifest).await;
        assert_eq!(bed.write_as("operator", kind, None, &as_go_client(kind, applied.clone())).await, applied);
        for patch in [Some(PatchType::Apply), Some(PatchType::Strategic), Some(PatchType::Merge), None] {
            bed.write_as("helm", kind, patch, &manifest).await;
        }
        let (json, options) = (manifest.to_string(), WriteOptions::default());
        let last = read(
            &bed.ops
                .write(
                    Call::new(&admin(), &target(kind, "web"), &options),
                    WriteRequest::new(Action::ClientSideApply, json.as_bytes()),
                )
                .await
                .unwrap(),
        );
        assert_eq!(last["spec"], stored["spec"]);
        assert_eq!(last["metadata"]["generation"], 1, "{kind}");
    }
}

#[tokio::test]
async fn an_old_template_becomes_canonical_only_when_it_changes() {
    let (bed, kind) = (Bed::at_latest_level().await, Resource::StatefulSet);
    let stored = bed.store_as_written(kind).await;
    let scaled = bed.write_as("a", kind, Some(PatchType::Merge), &json!({"spec": {"replicas": 2}})).await;
    assert_eq!(scaled["spec"]["template"], stored["spec"]["template"]);
    assert_eq!(scaled["spec"]["replicas"], 2);

    let change = json!({"spec": {"template": {"spec": {"enableServiceLinks": false}}}});
    let changed = bed.write_as("a", kind, Some(PatchType::Merge), &change).await;
    assert_eq!(changed["metadata"]["generation"], 3);
    assert_eq!(as_go_client(kind, changed.clone()), changed);
}

#[tokio::test]
async fn an_old_spelling_is_no_change_of_an_immutable_field() {
    let bed = Bed::at_latest_level().await;
    let image = json!({"containers": [{"name": "a", "image": "i:2"}]});
    for (kind, spec) in [(Resource::Job, json!({"parallelism": 2})), (Resource::Pod, image)] {
        bed.store_as_written(kind).await;
        let changed = bed.write_as("a", kind, Some(PatchType::Strategic), &json!({"spec": spec})).await;
        assert_eq!(changed["metadata"]["generation"], 2);
    }
}

#[tokio::test]
async fn policies_see_the_canonical_form_of_old_objects_and_of_mutations() {
    let bed = Bed::at_latest_level().await;
    let stored = bed.store_as_written(Resource::Pod).await;
    let patch = "[JSONPatch{op: 'add', path: '/spec/hostname', value: ''}]";
    bed.mutating("m", json!({"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}]})).await;
    let is_canonical = "[object, oldObject].all(o, o == null || !has(o.spec.priorityClassName) && !has(o.spec.hostname) \
        && o.spec.containers[0].resources.limits.cpu == '500m')";
    bed.validating("v", json!({"validations": [{"expression": is_canonical}]}), json!({})).await;

    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(bed.write_as("a", Resource::Pod, Some(PatchType::Merge), &label).await["spec"], stored["spec"]);
    let mut new = manifest(Resource::Pod);
    new["metadata"]["name"] = "new".into();
    assert_eq!(bed.create(Resource::Pod, &new).await.unwrap()["spec"].get("hostname"), None);
    refused(bed.create(Resource::Pod, &pod("without-limits")).await);
}
