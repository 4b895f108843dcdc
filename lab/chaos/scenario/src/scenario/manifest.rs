//! Reads manifests with the encodings and limits of `trellis apply`.

use std::path::Path;

use serde_json::Value;
use trellis_lab_core::base::text_file;
use trellis_model::yaml::{Reader, compose};

use crate::{Error, Result, objects::Workload};

const MAX_MEBIBYTES: u64 = 64;

/// The file's objects, with lists replaced by their items.
pub fn read(path: &Path) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for document in Reader::default().documents(&text_file::read_up_to(path, MAX_MEBIBYTES)?) {
        let document = document.map_err(|error| Error::format(path.display(), error))?;
        compose::reject(&document.value).map_err(|error| Error::format(path.display(), error))?;
        flatten(document.value, &mut objects);
    }
    Ok(objects)
}

fn flatten(mut document: Value, objects: &mut Vec<Value>) {
    match document.get_mut("items") {
        Some(Value::Array(items)) => items.drain(..).for_each(|item| flatten(item, objects)),
        _ => objects.push(document),
    }
}

/// The object may be of a kind that Trellis does not serve.
pub fn name_of(object: &Value) -> Workload {
    let field = |path| object.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let namespace = Some(field("/metadata/namespace")).filter(|name| !name.is_empty());
    Workload::new(field("/kind"), namespace.unwrap_or("default"), field("/metadata/name"))
}
