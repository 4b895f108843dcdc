//! Disk I/O limits of a Pod, set through annotations. Kubernetes has none.

use std::collections::BTreeMap;

use crate::Quantity;
use crate::field::{FieldError, Path};

/// The annotations, in the order of [`DiskLimits`].
pub(crate) const ANNOTATIONS: [&str; 4] = [
    "trellis.dev/disk-read-bytes-per-second",
    "trellis.dev/disk-write-bytes-per-second",
    "trellis.dev/disk-read-iops",
    "trellis.dev/disk-write-iops",
];
/// cgroup v2 takes no lower limit.
const MIN: u64 = 2;

/// Bytes read, bytes written, read operations and write operations, each per second and per disk. `None`: unlimited.
pub type DiskLimits = [Option<u64>; 4];

fn parse(text: &str) -> Option<u64> {
    let quantity = Quantity::parse(text).ok().filter(|quantity| quantity.is_whole())?;
    u64::try_from(quantity.value()).ok().filter(|limit| *limit >= MIN)
}

/// The limits in a Pod's annotations.
pub fn limits(annotations: Option<&BTreeMap<String, String>>) -> DiskLimits {
    ANNOTATIONS.map(|name| parse(annotations?.get(name)?))
}

pub(crate) fn validate(annotations: Option<&BTreeMap<String, String>>, path: &Path, out: &mut Vec<FieldError>) {
    for (name, text) in ANNOTATIONS.into_iter().filter_map(|name| annotations?.get_key_value(name)) {
        if parse(text).is_none() {
            let why = format!("must be a whole quantity of at least {MIN}, such as 500 or 20Mi");
            out.push(FieldError::invalid(&path.key(name), text.as_str(), &why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_positive_quantities_are_limits() {
        for (text, expected) in
            [("20Mi", Some(20 << 20)), ("500", Some(500)), ("0", None), ("100m", None), ("fast", None)]
        {
            let (annotations, mut errors) = ([(ANNOTATIONS[1].to_owned(), text.to_owned())].into(), Vec::new());
            validate(Some(&annotations), &Path::new("metadata.annotations"), &mut errors);
            assert_eq!(
                (limits(Some(&annotations)), errors.is_empty()),
                ([None, expected, None, None], expected.is_some())
            );
        }
    }
}
