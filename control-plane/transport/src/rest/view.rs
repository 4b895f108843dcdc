//! How objects are rendered: whole, as metadata only, or as a Table. Whole objects as JSON are copied, not parsed.

use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use trellis_apiserver::ops::ApiError;
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, Resource};

use super::{Error, Request, Response, Result, Route, autoscaling_v1, events, protobuf, response};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Object,
    Metadata,
    Table(RowObject),
}

/// The `includeObject` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowObject {
    None,
    Metadata,
    Object,
}

type Conversion = fn(&[u8]) -> serde_json::Result<Bytes>;

/// The representation that a client asked for.
#[derive(Clone, Debug)]
pub(super) struct View {
    kind: Resource,
    /// That of the request's path.
    api_version: String,
    /// From the stored version to that one.
    convert: Option<Conversion>,
    encoding: Encoding,
    shape: Shape,
    has_columns: bool,
    /// The `apiVersion` of Tables and metadata.
    meta_version: &'static str,
}

const META_V1: &str = "meta.k8s.io/v1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Json,
    Protobuf,
}

/// A media range of an Accept header.
#[derive(Clone, Copy, Debug)]
struct MediaRange {
    encoding: Encoding,
    shape: Shape,
    meta_version: &'static str,
}

impl MediaRange {
    fn parse(range: &str, rows: RowObject) -> Option<Self> {
        let mut parts = range.split(';').map(str::trim);
        let encoding = match parts.next()? {
            "application/json" | "application/*" | "*/*" => Encoding::Json,
            protobuf::CONTENT_TYPE => Encoding::Protobuf,
            _ => return None,
        };
        let parameter = |name: &str| parts.clone().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let shape = match parameter("as") {
            None => return Some(Self { encoding, shape: Shape::Object, meta_version: META_V1 }),
            Some("Table") if encoding == Encoding::Json => Shape::Table(rows),
            Some("PartialObjectMetadata" | "PartialObjectMetadataList") => Shape::Metadata,
            Some(_) => return None,
        };
        let meta_version = match (parameter("g")?, parameter("v")?) {
            ("meta.k8s.io", "v1") => META_V1,
            ("meta.k8s.io", "v1beta1") if encoding == Encoding::Json => "meta.k8s.io/v1beta1",
            _ => return None,
        };
        Some(Self { encoding, shape, meta_version })
    }
}

/// The first media range that can be served. Whole objects as protobuf come last, because their JSON is only copied.
fn acceptable(accept: &str, kind: Resource, rows: RowObject) -> Option<MediaRange> {
    let accept = if accept.trim().is_empty() { "*/*" } else { accept };
    let mut ranges = accept.split(',').filter_map(|range| MediaRange::parse(range, rows));
    let cheap = ranges.clone().find(|range| (range.encoding, range.shape) != (Encoding::Protobuf, Shape::Object));
    cheap.or_else(|| ranges.next().filter(|_| !kind.is_custom()))
}

/// `NOMINATED NODE` becomes `Nominated Node`, and `CLUSTER-IP` becomes `Cluster-IP`.
fn column_title(name: &str) -> String {
    let word = |word: &str| match word.split_at_checked(1) {
        Some((first, rest)) if word.trim_end_matches([' ', '-']) != "IP" => format!("{first}{}", rest.to_lowercase()),
        _ => word.to_owned(),
    };
    name.split_inclusive([' ', '-']).map(word).collect()
}

fn corrupt(error: impl std::fmt::Display) -> Error {
    ApiError::Internal(format!("cannot decode a stored object: {error}")).into()
}

impl View {
    pub(crate) fn negotiate(request: &Request, kind: Resource, route: &Route) -> Result<Self> {
        let rows = match request.query.text("includeObject") {
            "" | "Metadata" => RowObject::Metadata,
            "None" => RowObject::None,
            "Object" => RowObject::Object,
            other => {
                return Err(Error::bad_request(format!(
                    "includeObject must be None, Metadata or Object, not {other:?}"
                )));
            }
        };
        let MediaRange { encoding, shape, meta_version } =
            acceptable(request.header("accept").unwrap_or_default(), kind, rows).ok_or_else(|| {
                let message = "responses are application/json, optionally as a Table or PartialObjectMetadata, \
                               or for built-in kinds application/vnd.kubernetes.protobuf";
                Error::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
            })?;
        // A Scale has no columns.
        let is_scale_table = route.subresource == "scale" && matches!(shape, Shape::Table(_));
        let shape = if is_scale_table { Shape::Object } else { shape };
        let api_version = route.api_version();
        let convert: Option<Conversion> = match api_version.as_str() {
            events::API_VERSION => Some(events::from_core),
            autoscaling_v1::API_VERSION => Some(autoscaling_v1::from_v2),
            _ => None,
        };
        Ok(Self { kind, api_version, convert, encoding, shape, has_columns: true, meta_version })
    }

    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// For the events of a watch after the first: the client knows a Table's columns by then.
    pub(crate) fn omit_columns(&mut self) {
        self.has_columns = false;
    }

    /// One stored object as a response.
    pub fn respond(&self, code: StatusCode, json: Bytes, revision: u64) -> Result<Response> {
        let json = self.object(json, revision)?;
        if self.encoding == Encoding::Json {
            return Ok(response::json(code, json));
        }
        trellis_apiserver::audit::response_body(&json);
        Ok(response::with_type(code, protobuf::CONTENT_TYPE, protobuf::encode::object(&json)?.into()))
    }

    /// The JSON of one stored object, whatever the encoding.
    pub fn object(&self, json: Bytes, revision: u64) -> Result<Bytes> {
        if self.shape == Shape::Object && self.convert.is_none() {
            return Ok(json);
        }
        let is_table = matches!(self.shape, Shape::Table(_));
        let mut out = if is_table { Self::list_head(&self.empty_list(revision, "", None)) } else { Vec::new() };
        self.write_item(&mut out, &json)?;
        if is_table {
            out.extend_from_slice(Self::LIST_TAIL);
        }
        Ok(out.into())
    }

    /// The object of a bookmark event.
    pub(crate) fn bookmark(&self, revision: u64, ends_initial_events: bool) -> Value {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if ends_initial_events {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let (kind, api_version) = match self.shape {
            Shape::Object | Shape::Table(RowObject::Object) => (self.kind.name(), self.api_version.as_str()),
            Shape::Metadata | Shape::Table(_) => ("PartialObjectMetadata", self.meta_version),
        };
        let object = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
        if !matches!(self.shape, Shape::Table(_)) {
            return object;
        }
        let mut table = self.empty_list(revision, "", None);
        table["metadata"] = metadata;
        // Go's Table has no annotations, so clients look for the mark in a row.
        if ends_initial_events {
            table["rows"] = json!([{"cells": vec![""; self.kind.info().columns.len()], "object": object}]);
        }
        table
    }

    /// A list is its head, its items separated by commas, and this.
    pub(crate) const LIST_TAIL: &'static [u8] = b"]}";

    pub(crate) fn empty_list(&self, revision: u64, continue_token: &str, remaining: Option<u64>) -> Value {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if !continue_token.is_empty() {
            metadata["continue"] = continue_token.into();
        }
        if let Some(count) = remaining {
            metadata["remainingItemCount"] = count.into();
        }
        match self.shape {
            Shape::Object => json!({"kind": self.kind.list_kind(), "apiVersion": self.api_version,
                "metadata": metadata, "items": []}),
            Shape::Metadata => json!({"kind": "PartialObjectMetadataList", "apiVersion": self.meta_version,
                "metadata": metadata, "items": []}),
            Shape::Table(_) => json!({"kind": "Table", "apiVersion": self.meta_version, "metadata": metadata,
                "columnDefinitions": self.has_columns.then(|| self.columns()), "rows": []}),
        }
    }

    pub(crate) fn list_head(empty_list: &Value) -> Vec<u8> {
        // The empty array is the last field.
        let mut head = empty_list.to_string().into_bytes();
        head.truncate(head.len() - Self::LIST_TAIL.len());
        head
    }

    /// Appends one stored object as an item of a list.
    pub(crate) fn write_item(&self, out: &mut Vec<u8>, json: &[u8]) -> Result<()> {
        match self.shape {
            Shape::Object => self.write_object(out, json)?,
            Shape::Metadata => self.write_metadata(out, json)?,
            Shape::Table(object) => {
                let cells = AnyObject::decode(self.kind, json).map_err(corrupt)?.row(Timestamp::now());
                out.extend_from_slice(b"{\"cells\":");
                serde_json::to_writer(&mut *out, &cells).map_err(corrupt)?;
                out.extend_from_slice(b",\"object\":");
                match object {
                    RowObject::None => out.extend_from_slice(b"null"),
                    RowObject::Metadata => self.write_metadata(out, json)?,
                    RowObject::Object => self.write_object(out, json)?,
                }
                out.push(b'}');
            }
        }
        Ok(())
    }

    fn write_object(&self, out: &mut Vec<u8>, json: &[u8]) -> Result<()> {
        match self.convert {
            Some(convert) => out.extend_from_slice(&convert(json).map_err(corrupt)?),
            None => out.extend_from_slice(json),
        }
        Ok(())
    }

    fn write_metadata(&self, out: &mut Vec<u8>, json: &[u8]) -> Result<()> {
        #[derive(Deserialize)]
        struct Partial<'a> {
            #[serde(borrow)]
            metadata: &'a RawValue,
        }
        let metadata = serde_json::from_slice::<Partial<'_>>(json).map_err(corrupt)?.metadata.get();
        let head = "{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"";
        for piece in [head, self.meta_version, "\",\"metadata\":", metadata, "}"] {
            out.extend_from_slice(piece.as_bytes());
        }
        Ok(())
    }

    fn columns(&self) -> Vec<Value> {
        let columns = self.kind.info().columns.iter().map(|column| {
            let format = if column.name == "NAME" { "name" } else { "" };
            json!({"name": column_title(column.name), "type": "string", "format": format, "description": "",
                "priority": u8::from(column.wide)})
        });
        columns.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_supported_media_range_wins() {
        let shape = |accept| acceptable(accept, Resource::Pod, RowObject::None).map(|range| range.shape);
        assert_eq!(shape(""), Some(Shape::Object));
        assert_eq!(shape("application/vnd.kubernetes.protobuf, */*"), Some(Shape::Object));
        assert_eq!(shape("application/json;as=Table;v=v1;g=meta.k8s.io,*/*"), Some(Shape::Table(RowObject::None)));
        assert_eq!(shape("application/json;as=Table;v=v9;g=meta.k8s.io,application/json"), Some(Shape::Object));
        assert_eq!(shape("application/json; as=PartialObjectMetadata; g=meta.k8s.io; v=v1"), Some(Shape::Metadata));
        assert_eq!(shape("application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io"), None);
    }

    #[test]
    fn columns_have_the_titles_of_kubernetes() {
        let titles = ["NAME", "NOMINATED NODE", "CLUSTER-IP", "IP", "PORT(S)"].map(column_title);
        assert_eq!(titles, ["Name", "Nominated Node", "Cluster-IP", "IP", "Port(s)"]);
    }
}
