//! JSON patch (RFC 6902), with Kubernetes' extensions and with limits on what a small patch can build.

use std::borrow::Cow;

use json_patch::{AddOperation, PatchOperation};
use serde::Deserialize as _;
use serde_json::Value;

use super::PatchError;

/// Most operations in one JSON patch, as in Kubernetes.
pub(crate) const MAX_JSON_PATCH_OPERATIONS: usize = 10_000;
/// Most bytes that the `copy` and `move` operations of one patch may handle. Each copy can double the object.
const MAX_COPIED_BYTES: usize = 3 * 1024 * 1024;
/// Deepest nesting that an operation may produce.
const MAX_DEPTH: usize = 100;

/// Applies the operations in order. After an error, `object` holds the result of the earlier ones.
///
/// As in Kubernetes, `replace` may name a missing field of an existing object, and a missing field tests equal to null.
/// A negative index counts from the end of its list.
pub fn json_patch(object: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Some(operations) = patch.as_array() else {
        return Err(PatchError::Malformed("a JSON patch must be an array of operations".into()));
    };
    check("the number of JSON patch operations", operations.len(), MAX_JSON_PATCH_OPERATIONS)?;
    let mut copied = 0;
    for (index, given) in operations.iter().enumerate() {
        let failed = |why: &dyn std::fmt::Display| PatchError::Failed(format!("JSON patch operation {index}: {why}"));
        let given = &*with_positive_indexes(object, given);
        let operation = PatchOperation::deserialize(given).map_err(|e| failed(&e))?;
        let path = operation.path().to_string();
        let depth = match &operation {
            PatchOperation::Add(_) | PatchOperation::Replace(_) => measure(&given["value"]).1,
            PatchOperation::Copy(_) | PatchOperation::Move(_) => {
                let source = given["from"].as_str().and_then(|from| object.pointer(from));
                let (bytes, depth) = source.map(measure).unwrap_or_default();
                copied += bytes;
                check("the number of bytes that the JSON patch copies or moves", copied, MAX_COPIED_BYTES)?;
                depth
            }
            PatchOperation::Remove(_) | PatchOperation::Test(_) => 0,
        };
        check("the nesting depth of the patched object", path.matches('/').count() + depth, MAX_DEPTH)?;
        let parent = path.rsplit_once('/').and_then(|(parent, _)| object.pointer(parent));
        let missing_field = parent.is_some_and(Value::is_object) && object.pointer(&path).is_none();
        let operation = match operation {
            PatchOperation::Replace(replace) if missing_field => {
                PatchOperation::Add(AddOperation { path: replace.path, value: replace.value })
            }
            PatchOperation::Test(test) if missing_field && test.value.is_null() => continue,
            other => other,
        };
        json_patch::patch_unsafe(object, &[operation]).map_err(|e| {
            failed(&format_args!("cannot {} {path:?}: {}", given["op"].as_str().unwrap_or("apply"), e.kind))
        })?;
    }
    Ok(())
}

fn with_positive_indexes<'a>(object: &Value, operation: &'a Value) -> Cow<'a, Value> {
    let mut operation = Cow::Borrowed(operation);
    for field in ["from", "path"] {
        let Some(pointer) = operation[field].as_str().filter(|pointer| pointer.contains("/-")) else { continue };
        let source_list = operation["from"].as_str().and_then(|from| from.rsplit_once('/')).map(|(list, _)| list);
        let (mut resolved, mut parent) = (String::new(), Some(object));
        let mut steps = pointer.split('/');
        resolved.extend(steps.next());
        let mut steps = steps.peekable();
        while let Some(step) = steps.next() {
            // An insertion has one more position than the list has items. A move removes its item first.
            let inserts = field == "path"
                && steps.peek().is_none()
                && match operation["op"].as_str() {
                    Some("add" | "copy") => true,
                    Some("move") => source_list != Some(&resolved),
                    _ => false,
                };
            let positions = parent.and_then(Value::as_array).map(|items| items.len() + usize::from(inserts));
            let from_end = step.strip_prefix('-').and_then(|digits| digits.parse::<usize>().ok()).filter(|n| *n > 0);
            let step = match positions.zip(from_end).and_then(|(positions, from_end)| positions.checked_sub(from_end)) {
                Some(index) => format!("/{index}"),
                None => format!("/{step}"),
            };
            parent = parent.and_then(|parent| parent.pointer(&step));
            resolved.push_str(&step);
        }
        operation.to_mut()[field] = resolved.into();
    }
    operation
}

fn check(what: &'static str, actual: usize, limit: usize) -> Result<(), PatchError> {
    if actual > limit { Err(PatchError::TooLarge { what, limit, actual }) } else { Ok(()) }
}

/// The approximate size of a value as JSON, and its nesting depth.
fn measure(value: &Value) -> (usize, usize) {
    let add = |(bytes, depth): (usize, usize), (more, below): (usize, usize)| (bytes + more, depth.max(below + 1));
    match value {
        Value::Object(fields) => {
            fields.iter().fold((2, 1), |(bytes, depth), (name, value)| add((bytes + name.len(), depth), measure(value)))
        }
        Value::Array(items) => items.iter().map(measure).fold((2, 1), add),
        Value::String(text) => (text.len() + 3, 0),
        _ => (4, 0),
    }
}
