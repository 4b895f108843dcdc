//! Each fast path of a write stores the same bytes as the general one.

use trellis_model::AnyObject;

use super::*;

impl Bed {
    /// A REST create, or a server-side apply.
    pub(super) async fn write_rest(&self, pod: &Value, apply: bool) -> Value {
        let target = target(Resource::Pod, pod["metadata"]["name"].as_str().unwrap());
        let (caller, body, options) = (admin(), pod.to_string().into_bytes(), WriteOptions::default());
        let fields = FieldOptions { manager: "test".into(), ..FieldOptions::default() };
        let action = if apply { Action::Patch(PatchType::Apply, Part::Main) } else { Action::Create };
        let request = WriteRequest { action, body: &body, fields: Some(&fields) };
        let answer = self.ops.write(Call::new(&caller, &target, &options), request).await;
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
async fn a_create_that_is_retried_from_its_body_keeps_its_place_and_owner() {
    let log = Log::default();
    let bed = Bed::on(Arc::new(Late::new(&log))).await;
    let other = Bed { ops: Ops::new(Arc::new(Late::new(&log)), bed.ops.sealer().clone()) };
    // The token's volume would have a random name.
    let pod = |name: &str| {
        let mut manifest = pod(name);
        manifest["spec"]["automountServiceAccountToken"] = false.into();
        manifest
    };
    let first = bed.write_rest(&pod("first"), false).await;
    // The next create's precondition on the Namespace fails.
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    other.patch(&admin(), &Target::new(Resource::Namespace, "", "default"), Part::Main, label).await.unwrap();
    let commands = log.lock().unwrap().len();
    let retried = bed.write_rest(&pod("retried"), false).await;
    assert_eq!(log.lock().unwrap().len(), commands + 2);
    for field in ["/spec", "/metadata/namespace", "/metadata/managedFields/0/fieldsV1"] {
        assert_eq!(retried.pointer(field).unwrap(), first.pointer(field).unwrap());
    }
}
