//! A Pod's user namespace. Its range is an argument of the shim, so that an older shim fails instead of ignoring it.

use std::fmt;

/// In the directory of a shim whose Pod has a user namespace. In the shim's mount namespace, it is that namespace.
pub const FILE: &str = "userns";
/// The shim's command that tests the node. Its argument is a directory on the file system of images and Pods.
pub const CHECK_COMMAND: &str = "check-user-namespaces";
/// The option of the shim's `run` whose value is an [`IdRange`].
pub const RUN_OPTION: &str = "--user-namespace";

/// The node's user and group IDs that stand for a Pod's IDs 0 to 65535. Its text is the first ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdRange(u32);

impl IdRange {
    /// The number of IDs.
    pub const LENGTH: u32 = 1 << 16;

    /// `None` unless the range is aligned, and includes neither the node's root nor the invalid ID -1.
    #[must_use]
    pub fn starting_at(first: u32) -> Option<Self> {
        let is_valid = first != 0 && first.is_multiple_of(Self::LENGTH) && first.checked_add(Self::LENGTH).is_some();
        is_valid.then_some(Self(first))
    }

    /// The inverse of `to_string`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::starting_at(text.parse().ok()?)
    }

    /// The node's ID for the Pod's root.
    #[must_use]
    pub fn first(self) -> u32 {
        self.0
    }

    /// The node's ID for one of the Pod's, if it is mapped.
    #[must_use]
    pub fn on_node(self, id: u32) -> Option<u32> {
        (id < Self::LENGTH).then(|| self.0 + id)
    }
}

impl fmt::Display for IdRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
