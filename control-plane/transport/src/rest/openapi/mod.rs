//! OpenAPI, from which kubectl takes merge keys, field validation support and the text of `explain`.
//!
//! A document is encoded for each request, kind by kind, so no tree of the whole exists. Clients cache the v3
//! documents of built-in groups by the hash in their URLs, and the v2 document by its ETag.

mod gnostic;
mod paths;
mod schemas;
mod v2;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_model::Resource;

use self::schemas::KIND_EXTENSION;
use super::{Error, Request, Response, Result, State, response};

/// Building a document takes several megabytes, so few are built at once.
static BUILDS: Semaphore = Semaphore::const_new(2);

struct Kind {
    resource: Resource,
    /// The JSON of a custom kind's schema.
    schema: Option<Bytes>,
}

impl Kind {
    fn new(ops: &Ops, resource: Resource) -> Self {
        let catalog = resource.is_custom().then(|| ops.admission().catalog());
        let definition = catalog.and_then(|catalog| catalog.get(ops.store(), &resource.qualified_plural()));
        Self { resource, schema: definition.and_then(|definition| definition.schema_json(resource.version())) }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Format {
    V3,
    V2,
    V2Protobuf,
}

/// Serves the path below `/openapi`.
pub(super) async fn serve(state: &State, request: &Request, path: &[&str]) -> Result<Response> {
    let group_version = match path {
        ["v2"] => return serve_v2(state, request).await,
        ["v3", group_version @ ..] => group_version.join("/"),
        _ => return Err(Error::no_route()),
    };
    let mut groups: BTreeMap<String, Vec<Resource>> = BTreeMap::new();
    for kind in state.ops.served() {
        groups.entry(prefix(kind)).or_default().push(kind);
    }
    if group_version.is_empty() {
        return Ok(response::value(StatusCode::OK, &index(&groups)));
    }
    let kinds = groups.remove(&group_version).ok_or_else(Error::no_route)?;
    let cacheable = hash(&kinds).is_some_and(|hash| hash == request.query.text("hash"));
    let kinds: Vec<Kind> = kinds.into_iter().map(|kind| Kind::new(&state.ops, kind)).collect();
    let mut response = response::json(StatusCode::OK, build(move || encode(&kinds, Format::V3)).await?);
    if cacheable {
        let forever = HeaderValue::from_static("private, max-age=31536000, immutable");
        response.headers_mut().insert(header::CACHE_CONTROL, forever);
    }
    Ok(response)
}

async fn serve_v2(state: &State, request: &Request) -> Result<Response> {
    let accepts_protobuf = |range: &str| range.trim().starts_with("application/com.github.proto-openapi.spec.v2");
    let protobuf = request.header("accept").unwrap_or_default().split(',').next().is_some_and(accepts_protobuf);
    let kinds: Vec<Kind> = state.ops.served().into_iter().map(|kind| Kind::new(&state.ops, kind)).collect();
    let (kinds, etag) = build(move || {
        let etag = etag(&kinds, protobuf);
        (kinds, etag)
    })
    .await?;
    let is_current = request.header("if-none-match").unwrap_or_default().split(',').any(|tag| tag.trim() == etag);
    let content_type = if protobuf { gnostic::CONTENT_TYPE } else { "application/json" };
    let mut response = if is_current {
        response::with_type(StatusCode::NOT_MODIFIED, content_type, Body::empty())
    } else {
        let body = build(move || encode(&kinds, if protobuf { Format::V2Protobuf } else { Format::V2 }));
        response::with_type(StatusCode::OK, content_type, body.await?.into())
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response.headers_mut().extend(HeaderValue::try_from(etag).ok().map(|etag| (header::ETAG, etag)));
    Ok(response)
}

/// Identifies the v2 document. Members of one release agree on it.
fn etag(kinds: &[Kind], protobuf: bool) -> String {
    let mut hasher = DefaultHasher::new();
    (env!("CARGO_PKG_VERSION"), protobuf).hash(&mut hasher);
    for Kind { resource: kind, schema } in kinds {
        (kind.api_version(), kind.name(), kind.plural(), kind.list_kind(), kind.namespaced()).hash(&mut hasher);
        kind.info().subresources.iter().for_each(|subresource| subresource.name().hash(&mut hasher));
        schema.hash(&mut hasher);
    }
    format!("\"{:016X}\"", hasher.finish())
}

/// The name of a kind's schema, and as JSON the schemas that describe the kind.
pub(crate) async fn schemas_of(ops: &Ops, kind: Resource) -> std::result::Result<(String, String), ApiError> {
    let kind = Kind::new(ops, kind);
    build(move || {
        let mut schemas = schemas::Schemas::new();
        (schemas.add_kind(&kind).name, Value::from(schemas.finish()).to_string())
    })
    .await
}

/// Runs `f`, which builds schemas, on a thread for blocking work.
async fn build<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> std::result::Result<T, ApiError> {
    let permit = BUILDS.acquire().await;
    let built = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        f()
    });
    built.await.map_err(|error| ApiError::Internal(format!("cannot build the OpenAPI document: {error}")))
}

/// `api/v1` or `apis/apps/v1`.
fn prefix(kind: Resource) -> String {
    format!("{}/{}", if kind.group().is_empty() { "api" } else { "apis" }, kind.api_version())
}

/// Identifies the document of built-in kinds. Those of custom resources change at any time and are not cached.
fn hash(kinds: &[Resource]) -> Option<String> {
    let mut hasher = DefaultHasher::new();
    (env!("CARGO_PKG_VERSION"), kinds).hash(&mut hasher);
    kinds.iter().all(|kind| !kind.is_custom()).then(|| format!("{:016X}", hasher.finish()))
}

fn index(groups: &BTreeMap<String, Vec<Resource>>) -> Value {
    let paths = groups.iter().map(|(prefix, kinds)| {
        let query = hash(kinds).map(|hash| format!("?hash={hash}")).unwrap_or_default();
        (prefix.clone(), json!({"serverRelativeURL": format!("/openapi/v3/{prefix}{query}")}))
    });
    json!({"paths": paths.collect::<Map<_, _>>()})
}

/// The document of some kinds.
fn encode(kinds: &[Kind], format: Format) -> Vec<u8> {
    let entry = |name: &str, value: &Value, protobuf: fn(&str, &Value) -> Vec<u8>| match format {
        Format::V2Protobuf => protobuf(name, value),
        Format::V2 | Format::V3 => format!("{}:{value}", Value::from(name)).into_bytes(),
    };
    let (mut all_paths, mut all_schemas) = (Vec::new(), BTreeMap::new());
    for kind in kinds {
        let (mut paths, mut schemas) = (Map::new(), schemas::Schemas::new());
        paths::add(kind, &mut schemas, &mut paths);
        let mut schemas = schemas.finish();
        // A kind's schema lacks its extension where it is only a part of another kind.
        schemas.retain(|name, schema| !all_schemas.contains_key(name) || schema.get(KIND_EXTENSION).is_some());
        if format != Format::V3 {
            v2::convert(&mut paths, &mut schemas);
        }
        all_paths.extend(paths.iter().map(|(name, path)| entry(name, path, gnostic::path_entry)));
        for (name, schema) in schemas {
            let encoded = entry(&name, &schema, gnostic::schema_entry);
            all_schemas.insert(name, encoded);
        }
    }
    let (paths, schemas) = (all_paths, Vec::from_iter(all_schemas.into_values()));
    let info = json!({"title": "Trellis", "version": env!("CARGO_PKG_VERSION")});
    let (version, before_schemas, end) = match format {
        Format::V2Protobuf => return gnostic::document(&info, paths, schemas),
        Format::V2 => (r#""swagger":"2.0""#, r#"},"definitions":{"#, "}}"),
        Format::V3 => (r#""openapi":"3.0.0""#, r#"},"components":{"schemas":{"#, "}}}"),
    };
    let head = format!(r#"{{{version},"info":{info},"paths":{{"#);
    let [paths, schemas] = [paths, schemas].map(|entries| entries.join(&b','));
    [head.as_bytes(), &paths, before_schemas.as_bytes(), &schemas, end.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn document(format: Format) -> Value {
        let kinds = Resource::ALL.map(|resource| Kind { resource, schema: None });
        serde_json::from_slice(&encode(&kinds, format)).unwrap()
    }

    #[test]
    fn the_order_of_kinds_does_not_change_their_schemas() {
        let encoded = |kinds: [Resource; 2]| {
            let json = encode(&kinds.map(|resource| Kind { resource, schema: None }), Format::V2);
            serde_json::from_slice::<Value>(&json).unwrap()
        };
        let document = encoded([Resource::StatefulSet, Resource::PersistentVolumeClaim]);
        assert_eq!(document, encoded([Resource::PersistentVolumeClaim, Resource::StatefulSet]));
        assert!(document["definitions"]["io.k8s.api.core.v1.PersistentVolumeClaim"][KIND_EXTENSION].is_array());
    }

    fn references<'v>(value: &'v Value, found: &mut Vec<&'v str>) {
        found.extend(value["$ref"].as_str());
        let children =
            value.as_object().into_iter().flat_map(Map::values).chain(value.as_array().into_iter().flatten());
        children.for_each(|child| references(child, found));
    }

    #[test]
    fn every_kind_has_a_schema_and_every_reference_resolves() {
        let document = document(Format::V3);
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for kind in Resource::ALL {
            let id = json!([{"group": kind.group(), "version": kind.version(), "kind": kind.name()}]);
            let schema = schemas.values().find(|schema| schema["x-kubernetes-group-version-kind"] == id).unwrap();
            assert!(schema["description"].is_string(), "{kind}");
        }
        let mut all = Vec::new();
        references(&document, &mut all);
        assert!(all.len() > 1000);
        for reference in all {
            assert!(document.pointer(&reference[1..]).is_some(), "{reference}");
        }
        let ports = &schemas["io.k8s.api.core.v1.ServiceSpec"]["properties"]["ports"];
        assert_eq!(ports["x-kubernetes-patch-merge-key"], "port");
        assert_eq!(ports["x-kubernetes-list-map-keys"], json!(["port", "protocol"]));
    }

    #[test]
    fn the_schemas_are_those_of_the_served_version() {
        let document = document(Format::V3);
        let field = |type_: &str, name: &str| {
            &document["components"]["schemas"][format!("io.k8s.api.{type_}")]["properties"][name]
        };
        assert_eq!(field("core.v1.EmptyDirVolumeSource", "mode")["format"], "int32");
        assert_eq!(field("core.v1.VolumeMount", "bindMountOptions")["x-kubernetes-list-type"], "set");
        let conditions = field("admissionregistration.v1.MutatingAdmissionPolicySpec", "matchConditions");
        assert_eq!(conditions["x-kubernetes-list-map-keys"], json!(["name"]));
    }

    #[test]
    fn no_document_has_empty_values_that_go_would_drop() {
        for text in [Format::V3, Format::V2].map(|format| document(format).to_string()) {
            for empty in [r#"":[]"#, r#""properties":{}"#, r#""parameters":null"#] {
                assert!(!text.contains(empty), "{empty}");
            }
        }
    }
}
