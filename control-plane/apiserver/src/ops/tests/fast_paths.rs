//! Each fast path of a write stores the same bytes as the general one.

use trellis_model::AnyObject;

use super::*;

impl Bed {
    /// A REST create, or a server-side apply.
    async fn write_rest(&self, pod: &Value, apply: bool) -> Value {
        let target = target(Resource::Pod, pod["metadata"]["name"].as_str().unwrap());
        let (caller, body, options) = (admin(), pod.to_string().into_bytes(), WriteOptions::default());
        let fields = FieldOptions { manager: "test".into(), ..FieldOptions::default() };
        let answer = if apply {
            self.ops.patch_managed(&caller, &target, Part::Main, PatchType::Apply, &body, &options, &fields).await
        } else {
            self.ops.create_managed(&caller, &target, &body, &options, &fields).await
        };
        read(&answer.unwrap())
    }
}

#[test]
fn every_kind_is_stored_with_metadata_first_and_the_rest_sorted() {
    // Each kind takes the fields that it has.
    let fields = json!({"metadata": {"name": "x", "annotations": {"metadata": "\",{é\n"}}, "spec": {}, "status": {},
        "action": "a", "addressType": "IPv4", "aggregationRule": {}, "allowVolumeExpansion": true, "count": 1,
        "automountServiceAccountToken": false, "data": {"metadata": "AA=="}, "description": "d", "globalDefault": true,
        "immutable": true, "message": "m", "reason": "r", "type": "t"});
    for kind in Resource::ALL {
        let (object, _) = AnyObject::from_value(kind, &fields).unwrap();
        let Value::Object(mut rest) = object.to_value() else { panic!("{kind} is not an object") };
        let head = ["apiVersion", "kind", "metadata"].map(|name| rest.shift_remove_entry(name).unwrap());
        rest.sort_keys();
        let expected = Value::Object(head.into_iter().chain(rest).collect());
        assert_eq!(String::from_utf8(object.encode_metadata_first()).unwrap(), expected.to_string());
    }
}

#[tokio::test]
async fn a_creator_owns_keyed_items_and_duplicates_as_one_value() {
    let mut manifest = pod("p");
    manifest["metadata"]["finalizers"] = json!(["a.b/c"]);
    manifest["spec"]["nodeSelector"] = json!({"a": "b"});
    manifest["spec"]["containers"][0]["env"] = json!([{"name": "A"}, {"name": "B", "value": "1"}, {"name": "A"}]);
    let created = Bed::at_latest_level().await.write_rest(&manifest, false).await;
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"];
    let metadata = json!({"f:finalizers": {".": {}, "v:\"a.b/c\"": {}}, "f:labels": {".": {}, "f:app": {}}});
    assert_eq!(owned["f:metadata"], metadata);
    assert_eq!(owned["f:spec"]["f:nodeSelector"], json!({}));
    let env = json!({".": {}, r#"k:{"name":"A"}"#: {}, r#"k:{"name":"B"}"#: {".": {}, "f:name": {}, "f:value": {}}});
    assert_eq!(owned["f:spec"]["f:containers"][r#"k:{"name":"a"}"#]["f:env"], env);
}

#[tokio::test]
async fn a_binding_stores_the_same_with_and_without_the_old_spec() {
    let bed = Bed::at_latest_level().await;
    bed.create(Resource::Pod, &pod("grpc")).await.unwrap();
    bed.write_rest(&pod("rest"), false).await;
    bed.write_rest(&pod("applied"), true).await;
    bed.write_rest(&pod("bound"), false).await;
    bed.bind("bound", "n1").await;
    let result = |change: Result<Change, ApiError>| {
        let Change::Put(mut prepared) = change.unwrap() else { return None };
        prepared.object.meta_mut().managed_fields.iter_mut().flatten().for_each(|entry| entry.time = None);
        Some(encode::encode(&prepared.object, bed.ops.sealer()).unwrap().stored)
    };
    for name in ["grpc", "rest", "applied", "bound"] {
        let stored = bed.ops.store().get(&target(Resource::Pod, name).key()).unwrap();
        let old = encode::decode(&stored, bed.ops.sealer()).unwrap();
        for node in [None, Some(""), Some("n1"), Some("n2")] {
            let mut new = old.clone();
            let AnyObject::Pod(pod) = &mut new else { panic!("not a Pod") };
            pod.spec.as_mut().unwrap().node_name = node.map(str::to_owned);
            (pod.metadata.managed_fields, pod.metadata.uid, pod.metadata.generation) = (None, None, Some(9));
            let expected = result(bed.ops.admission().prepare_trusted_update(&old, new.clone()));
            let actual = result(bed.ops.admission().prepare_trusted_replacement(&stored, new));
            assert_eq!(actual, expected, "{name} on {node:?}");
        }
    }
}

#[tokio::test]
async fn a_status_patch_stores_the_same_with_and_without_the_spec() {
    let bed = Bed::at_latest_level().await;
    bed.write_rest(&pod("p"), false).await;
    bed.bind("p", "n1").await;
    let (target, options) = (target(Resource::Pod, "p"), WriteOptions { dry_run: true, ..WriteOptions::default() });
    let patches = [
        json!({"status": {"phase": "Running", "qosClass": null, "message": ""}}),
        json!({"metadata": {"labels": {"a": "b"}}, "status": {"unknown": 1}}),
        json!({"status": {"phase": 1}}),
        json!({}),
    ];
    for caller in [admin(), agent("n1")] {
        let result = async |patch: &Value| {
            let answer = bed.ops.patch(&caller, &target, Part::Status, patch.to_string().as_bytes(), &options).await;
            answer.map(|answer| (answer.json, answer.warnings)).map_err(|error| error.to_string())
        };
        assert!(result(&patches[0]).await.is_ok());
        for patch in &patches {
            let mut general = patch.clone();
            general["spec"] = json!({});
            assert_eq!(result(patch).await, result(&general).await, "{patch}");
        }
    }
}
