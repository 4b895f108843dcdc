//! Selecting objects by API group and kind.

use super::Key;

/// The objects that a list or a watch covers. Two API groups may define the same kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupKind {
    group: Option<String>,
    pub(super) kind: String,
}

impl GroupKind {
    /// Whether the key names an object of this group and kind.
    pub fn contains(&self, key: &Key) -> bool {
        key.kind == self.kind && self.group.as_ref().is_none_or(|group| key.group == *group)
    }
}

/// `(group, kind)`; the core group is `""`.
impl From<(&str, &str)> for GroupKind {
    fn from((group, kind): (&str, &str)) -> Self {
        Self { group: Some(group.to_owned()), kind: kind.to_owned() }
    }
}

/// A kind in any group. Code that decodes the objects must name the group, or it may get another group's.
impl From<&str> for GroupKind {
    fn from(kind: &str) -> Self {
        Self { group: None, kind: kind.to_owned() }
    }
}
