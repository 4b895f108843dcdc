//! The options of writes.

pub use trellis_proto::api::FieldValidation;

/// The options of a create or a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PostParams {
    /// Checks the write, but stores nothing.
    pub dry_run: bool,
    /// Owns the fields that the write sets, in `metadata.managedFields`.
    pub field_manager: Option<String>,
    /// What to do about unknown fields. By default they are dropped with a warning.
    pub field_validation: Option<FieldValidation>,
}

/// A change to an object. `T` is usually a [`serde_json::Value`], or the object's own type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Patch<T> {
    /// Server-side apply: all fields that the field manager wants to own, with `apiVersion` and `kind`. Creates a
    /// missing object. Needs [`PatchParams::apply`].
    Apply(T),
    /// The three-way merge of `kubectl apply`, with a whole manifest. Creates a missing object.
    ClientSideApply(T),
    /// A list of operations (RFC 6902).
    Json(T),
    /// A JSON merge patch (RFC 7386), which replaces lists.
    Merge(T),
    /// A strategic merge patch, which matches list items by their keys. Not for custom resources.
    Strategic(T),
}

/// The options of a patch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PatchParams {
    /// Checks the patch, but stores nothing.
    pub dry_run: bool,
    /// Lets a [`Patch::Apply`] take fields from other managers, instead of failing with a conflict.
    pub force: bool,
    /// Owns the fields that the patch sets, in `metadata.managedFields`.
    pub field_manager: Option<String>,
    /// What to do about unknown fields. By default they are dropped with a warning.
    pub field_validation: Option<FieldValidation>,
}

impl PatchParams {
    /// Names the field manager, as a [`Patch::Apply`] requires.
    pub fn apply(manager: &str) -> Self {
        Self { field_manager: Some(manager.to_owned()), ..Self::default() }
    }

    /// Takes fields from other managers. A controller should, for the objects that it owns.
    #[must_use]
    pub fn force(self) -> Self {
        Self { force: true, ..self }
    }

    /// Stores nothing.
    #[must_use]
    pub fn dry_run(self) -> Self {
        Self { dry_run: true, ..self }
    }

    /// Says what to do about unknown fields.
    #[must_use]
    pub fn validation(self, validation: FieldValidation) -> Self {
        Self { field_validation: Some(validation), ..self }
    }
}

impl From<PostParams> for PatchParams {
    fn from(PostParams { dry_run, field_manager, field_validation }: PostParams) -> Self {
        Self { dry_run, force: false, field_manager, field_validation }
    }
}

/// The options of a deletion or an eviction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteParams {
    /// Checks the deletion, but deletes nothing.
    pub dry_run: bool,
    /// `None` for the object's own.
    pub grace_period_seconds: Option<i64>,
    /// An eviction ignores it.
    pub propagation_policy: PropagationPolicy,
    /// The deletion fails with a conflict unless they hold.
    pub preconditions: Preconditions,
}

/// What happens to the dependents of a deleted object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PropagationPolicy {
    /// They are deleted afterwards.
    #[default]
    Background,
    /// They are deleted first.
    Foreground,
    /// They stay.
    Orphan,
}

/// What an object's metadata must say for it to be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preconditions {
    /// Protects a later object of the same name.
    pub uid: Option<String>,
    /// Protects an object that has changed since it was read.
    pub resource_version: Option<String>,
}

impl Preconditions {
    /// Only the object with this UID.
    pub fn uid(uid: &str) -> Self {
        Self { uid: Some(uid.to_owned()), resource_version: None }
    }
}
