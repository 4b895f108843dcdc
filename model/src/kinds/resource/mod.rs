//! The `resource.k8s.io` API group. Its objects are stored but have no effect, so selectors are not compiled.

mod device_class;
mod resource_claim;
mod resource_slice;

use k8s_openapi::api::resource::v1::DeviceSelector;

use crate::field::{FieldError, Path};
use crate::validate::common::{at_most, at_most_bytes, each, required};

const NO_EFFECT: &str = "this object is stored but has no effect: Trellis does not allocate devices";
/// Requests, constraints, selectors or configurations in one list.
const MAX_ITEMS: usize = 32;
const MAX_EXPRESSION_BYTES: usize = 10 * 1024;

/// `path` is that of the object that has the `selectors`.
fn selectors(selectors: &Option<Vec<DeviceSelector>>, path: &Path, out: &mut Vec<FieldError>) {
    let list = path.child("selectors");
    at_most(out, &list, selectors.iter().flatten().count(), MAX_ITEMS);
    for (selector, path) in each(selectors, &list) {
        let expression = selector.cel.as_ref().map_or("", |cel| &cel.expression);
        required(out, &path.child("cel.expression"), expression);
        at_most_bytes(out, &path.child("cel.expression"), expression.len(), MAX_EXPRESSION_BYTES);
    }
}
