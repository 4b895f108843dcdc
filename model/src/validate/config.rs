//! Rules that ConfigMaps and Secrets share.

use super::common::forbid;
use crate::field::{FieldError, Path};

/// Keys and values of a ConfigMap or Secret together (Kubernetes' MaxSecretSize).
pub(crate) const DATA_MAX_BYTES: usize = 1024 * 1024;
const WHEN_IMMUTABLE: &str = "field is immutable when `immutable` is set";

/// Refuses the `changed` fields of an object that was marked immutable.
pub(crate) fn immutable(old: Option<bool>, new: Option<bool>, changed: &[(&str, bool)], out: &mut Vec<FieldError>) {
    if old != Some(true) {
        return;
    }
    if new != Some(true) {
        out.push(FieldError::forbidden(&Path::new("immutable"), WHEN_IMMUTABLE));
    }
    forbid(out, &Path::default(), changed, WHEN_IMMUTABLE);
}
