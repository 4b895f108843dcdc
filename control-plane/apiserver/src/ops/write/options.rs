//! The options of writes that concern fields.

use crate::body::FieldValidation;
use crate::error::ApiError;

/// Longest name of a field manager, as in Kubernetes.
const MAX_MANAGER_BYTES: usize = 128;

/// Who owns the fields that a write sets, and how unknown ones are treated.
#[derive(Debug, Clone, Default)]
pub struct FieldOptions {
    /// The field manager. Server-side apply requires it.
    pub manager: String,
    /// The `User-Agent` header. Its product name is the manager if none is given.
    pub user_agent: String,
    /// What to do about unknown and duplicate fields.
    pub validation: FieldValidation,
    /// Whether server-side apply takes fields from other managers.
    pub force: Option<bool>,
}

impl FieldOptions {
    /// The name to record in `managedFields`.
    pub(crate) fn manager(&self) -> Result<String, ApiError> {
        if self.manager.len() > MAX_MANAGER_BYTES {
            return Err(ApiError::Unprocessable(format!(
                "fieldManager may not be more than {MAX_MANAGER_BYTES} bytes"
            )));
        }
        if self.manager.contains(char::is_control) {
            return Err(ApiError::Unprocessable("fieldManager may not contain control characters".into()));
        }
        if !self.manager.is_empty() {
            return Ok(self.manager.clone());
        }
        let mut product: String =
            self.user_agent.chars().take_while(|c| *c != '/').filter(|c| !c.is_control()).collect();
        product.truncate(product.floor_char_boundary(MAX_MANAGER_BYTES));
        Ok(if product.is_empty() { "unknown".to_owned() } else { product })
    }
}

/// The format of a patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7386.
    Merge,
    /// Kubernetes' strategic merge patch; built-in kinds only.
    Strategic,
    /// Server-side apply, as JSON or YAML.
    Apply,
}

impl PatchType {
    /// Every type.
    pub const ALL: [Self; 4] = [Self::Json, Self::Merge, Self::Strategic, Self::Apply];

    /// Its media type.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
            Self::Apply => "application/apply-patch+yaml",
        }
    }

    /// The type that a `Content-Type` header names.
    pub fn from_content_type(header: &str) -> Option<Self> {
        let media_type = header.split(';').next()?.trim();
        Self::ALL.into_iter().find(|patch_type| media_type.eq_ignore_ascii_case(patch_type.content_type()))
    }
}
