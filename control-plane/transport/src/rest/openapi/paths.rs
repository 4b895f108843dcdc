//! The paths and operations of a kind.

use serde_json::{Map, Value, json};
use trellis_apiserver::ops::PatchType;
use trellis_model::{Resource, Subresource};

use super::schemas::{KIND_EXTENSION, Named, Schemas};
use super::{Kind, prefix};

/// Query parameters and their types.
type Parameters = &'static [(&'static str, &'static str)];

const LIST: Parameters = &[
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const WRITE: Parameters = &[("dryRun", "string"), ("fieldManager", "string"), ("fieldValidation", "string")];
const PATCH: Parameters = &[WRITE[0], WRITE[1], WRITE[2], ("force", "boolean")];
const DELETE: Parameters = &[("dryRun", "string"), ("gracePeriodSeconds", "integer"), ("propagationPolicy", "string")];

/// Adds the paths of a kind and of its stored subresources, and the schemas that they use.
pub(super) fn add(kind: &Kind, schemas: &mut Schemas, paths: &mut Map<String, Value>) {
    let (object, kind) = (schemas.add_kind(kind), kind.resource);
    let list = json!({"get": operation("list", &object, LIST, &schemas.add_list(kind, &object).reference())});
    let mut collection = format!("/{}/{}", prefix(kind), kind.plural());
    if kind.namespaced() {
        paths.insert(collection, list.clone());
        collection = format!("/{}/namespaces/{{namespace}}/{}", prefix(kind), kind.plural());
    }
    let mut insert = |path: String, mut item: Value| {
        let named = ["namespace", "name"].into_iter().filter(|name| path.contains(&format!("{{{name}}}")));
        let parameter = |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}});
        set_parameters(&mut item, named.map(parameter).collect());
        paths.insert(path, item);
    };

    let mut of_collection = list;
    of_collection["post"] = write("post", &object);
    insert(collection.clone(), of_collection);
    let mut of_object = read_and_write(kind, &object);
    // The response is the object or a Status.
    of_object["delete"] = operation("delete", &object, DELETE, &json!({"type": "object"}));
    insert(format!("{collection}/{{name}}"), of_object);
    for part in kind.info().subresources {
        let body = if *part == Subresource::Scale { &schemas.add_scale() } else { &object };
        insert(format!("{collection}/{{name}}/{}", part.name()), read_and_write(kind, body));
    }
}

fn read_and_write(kind: Resource, body: &Named) -> Value {
    let mut patch = operation("patch", body, PATCH, &body.reference());
    for patch_type in PatchType::ALL.into_iter().filter(|t| *t != PatchType::Strategic || !kind.is_custom()) {
        patch["requestBody"]["content"][patch_type.content_type()] = json!({"schema": {}});
    }
    json!({"get": operation("get", body, &[], &body.reference()), "put": write("put", body), "patch": patch})
}

fn write(action: &str, body: &Named) -> Value {
    let mut operation = operation(action, body, WRITE, &body.reference());
    operation["requestBody"] = json!({"required": true, "content": {"application/json": {"schema": body.reference()}}});
    operation
}

fn operation(action: &str, of: &Named, parameters: Parameters, response: &Value) -> Value {
    let parameter = |(name, of_type): &(&str, &str)| json!({"name": name, "in": "query", "schema": {"type": of_type}});
    let code = if action == "post" { "201" } else { "200" };
    let mut operation = json!({
        "responses": {code: {"description": "Success", "content": {"application/json": {"schema": response}}}},
        "x-kubernetes-action": action,
        KIND_EXTENSION: of.id,
    });
    set_parameters(&mut operation, parameters.iter().map(parameter).collect());
    operation
}

/// Omits an empty list, as Go's OpenAPI types do when they encode a document.
fn set_parameters(owner: &mut Value, parameters: Vec<Value>) {
    if !parameters.is_empty() {
        owner["parameters"] = parameters.into();
    }
}
