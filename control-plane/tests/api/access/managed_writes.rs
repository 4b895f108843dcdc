//! The ManagedWrites service: what each operation needs, and what it refuses.

use serde_json::{Value, json};
use tonic::{Code, Status};
use trellis_proto::api::{self, ManagedWriteRequest, WriteOperation};
use trellis_proto::client::Connection;

use super::{grant, start, user};
use crate::bed::{code, config, create, eventually, get, key, value};

fn request(operation: WriteOperation, name: &str, body: &Value) -> ManagedWriteRequest {
    ManagedWriteRequest {
        key: key("", "ConfigMap", "default", name),
        operation: operation.into(),
        json: body.to_string().into(),
        field_manager: "test".into(),
        ..Default::default()
    }
}

async fn write(client: &Connection, request: ManagedWriteRequest) -> Result<Value, Status> {
    Ok(value(client.managed_writes().write(request).await?.into_inner().object))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_right_to_patch_neither_creates_nor_replaces() {
    use WriteOperation::{ClientSideApply, Create, MergePatch, Replace, ServerSideApply, StrategicMergePatch};
    let (bed, admin) = start().await;
    let (_, jane) = user(&bed, "jane", &[]).await;
    create(&bed.admin(), "ConfigMap", &config("there")).await.unwrap();
    grant(&admin, "jane", false, json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["patch"]}])).await;
    let of = |operation, name: &str| request(operation, name, &config(name));
    eventually("the role is in force", || async { write(&jane, of(MergePatch, "there")).await.is_ok() }).await;
    for operation in [StrategicMergePatch, ClientSideApply, ServerSideApply] {
        write(&jane, of(operation, "there")).await.unwrap();
    }
    for (operation, name) in [(Replace, "there"), (Create, "new"), (ClientSideApply, "new"), (ServerSideApply, "new")] {
        assert_eq!(code(write(&jane, of(operation, name)).await), Code::PermissionDenied, "{operation:?}");
    }
    let mut elsewhere = request(MergePatch, "", &json!({"metadata": {"name": "there", "namespace": "kube-system"}}));
    elsewhere.key = key("", "ConfigMap", "", "");
    assert_eq!(code(write(&jane, elsewhere).await), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_contradictory_or_misspelt_write_stores_nothing() {
    let (bed, _) = start().await;
    let admin = bed.admin();
    let apply = request(WriteOperation::ClientSideApply, "a", &config("a"));
    let mut misspelt = config("a");
    misspelt["dta"] = json!({});
    let strict = api::FieldValidation::Strict.into();
    for (bad, why) in [
        (ManagedWriteRequest { operation: 99, ..apply.clone() }, "operation"),
        (ManagedWriteRequest { field_validation: 99, ..apply.clone() }, "field_validation"),
        (ManagedWriteRequest { force: true, ..apply.clone() }, "force"),
        (ManagedWriteRequest { subresource: "status".into(), ..apply.clone() }, "subresource"),
        (ManagedWriteRequest { field_manager: "m".repeat(129), ..apply.clone() }, "128 bytes"),
        (ManagedWriteRequest { field_validation: strict, json: misspelt.to_string().into(), ..apply.clone() }, "dta"),
    ] {
        let status = write(&admin, bad).await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().contains(why), "{status}");
    }
    assert_eq!(code(get(&admin, "", "ConfigMap", "default", "a").await), Code::NotFound);
}

/// The CLI retries with `Resources` if the next member that it reaches is an older one.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_through_the_older_service_is_not_applied_again() {
    let (bed, _) = start().await;
    let admin = bed.admin();
    create(&admin, "ConfigMap", &config("a")).await.unwrap();
    let patch = json!([{"op": "add", "path": "/data/k", "value": "first"}]);
    let first = ManagedWriteRequest { request_id: "once".into(), ..request(WriteOperation::JsonPatch, "a", &patch) };
    write(&admin, first).await.unwrap();
    let retry = api::PatchRequest {
        key: key("", "ConfigMap", "default", "a"),
        merge_patch: json!({"data": {"k": "second"}}).to_string().into(),
        request_id: "once".into(),
        ..Default::default()
    };
    assert_eq!(value(admin.resources().patch(retry).await.unwrap().into_inner().object)["data"]["k"], "first");
}
