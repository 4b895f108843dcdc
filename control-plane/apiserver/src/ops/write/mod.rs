//! The one way to create or change an object: [`Ops::write`].
//!
//! ```text
//! create ─────────────────────────────────────► create_object   admit, put if absent
//! replace, patch ─────────────────── an Edit ─► modify          read, edit, admit, put if unchanged
//! client-side and server-side apply ─ an Edit ─► modify, or create_object if it is missing
//! ```

mod client_side_apply;
mod create;
mod document;
mod modify;
mod options;
mod server_side_apply;
mod update;

pub(super) use create::place;
use document::Form;
use futures::future::BoxFuture;
pub(super) use modify::{parse_revision, revision_of};
pub use options::{FieldOptions, PatchType};

use super::{Answer, ApiError, Call, Ops, Part, admit};

/// What a write does with its body. For [`Part::Scale`], the body and the answer are a Scale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The target may leave the name and the Namespace to the object, which may have a `generateName`.
    Create,
    /// A `resourceVersion` in the body must match. With [`FieldOptions`], some kinds are created if they are missing.
    Replace(Part),
    /// REST's PUT: like `Replace`, but some kinds require a `resourceVersion`.
    Update(Part),
    /// Server-side apply creates a missing object.
    Patch(PatchType, Part),
    /// A server-side apply that takes over the fields of client-side apply, like `kubectl apply --server-side`.
    ApplyAndMigrate(Part),
    /// The three-way merge of `kubectl apply`. Creates a missing object.
    ClientSideApply,
}

/// A request to create or change one object.
#[derive(Debug, Clone, Copy)]
pub struct WriteRequest<'a> {
    /// What to do.
    pub action: Action,
    /// An object or a patch, as JSON. Server-side apply also takes YAML.
    pub body: &'a [u8],
    /// Asks for Kubernetes' field validation and [ownership](super::ownership). The Resources service, status reports
    /// and the control plane's own writes leave it out, which is cheaper.
    pub fields: Option<&'a FieldOptions>,
}

impl<'a> WriteRequest<'a> {
    /// A request without [`FieldOptions`].
    pub fn new(action: Action, body: &'a [u8]) -> Self {
        Self { action, body, fields: None }
    }

    /// A create without [`FieldOptions`].
    pub fn create(object: &'a [u8]) -> Self {
        Self::new(Action::Create, object)
    }

    /// An RFC 7386 merge patch without [`FieldOptions`].
    pub fn merge_patch(part: Part, patch: &'a [u8]) -> Self {
        Self::new(Action::Patch(PatchType::Merge, part), patch)
    }
}

impl Ops {
    /// Creates or changes an object. A request that names no revision is tried again if another write came first.
    ///
    /// # Errors
    /// [`ApiError::Forbidden`], [`ApiError::Invalid`] with every problem, [`ApiError::AlreadyExists`],
    /// [`ApiError::NotFound`] for the object or its Namespace, [`ApiError::Conflict`], [`ApiError::ApplyConflict`],
    /// [`ApiError::Unprocessable`] for invalid options or a patch that does not fit the object, and
    /// [`ApiError::UnsupportedMediaType`] for a strategic patch of a custom resource.
    pub fn write<'a>(&'a self, call: Call<'a>, request: WriteRequest<'a>) -> BoxFuture<'a, Result<Answer, ApiError>> {
        // One box for each action, so that a create does not take the memory of an apply.
        let (form, part) = match request.action {
            Action::Create => return Box::pin(self.create(call, request)),
            Action::ClientSideApply => return Box::pin(self.client_side_apply(call, request)),
            Action::Patch(PatchType::Apply, part) | Action::ApplyAndMigrate(part) => {
                return Box::pin(self.server_side_apply(call, request, part));
            }
            Action::Replace(part) | Action::Update(part) => (Form::Whole, part),
            Action::Patch(PatchType::Json, part) => (Form::JsonPatch, part),
            Action::Patch(PatchType::Merge, part) => (Form::MergePatch, part),
            Action::Patch(PatchType::Strategic, part) => (Form::StrategicPatch, part),
        };
        Box::pin(self.update(call, request, form, part))
    }

    fn linter(&self) -> admit::Linter {
        admit::Linter::of(self.store())
    }
}
