//! The options of REST writes that concern fields.

use std::str::FromStr;

use crate::ops::ApiError;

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

/// What a write does about unknown and duplicate fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drops them silently.
    Ignore,
    /// Drops them with a warning.
    #[default]
    Warn,
    /// Fails.
    Strict,
}

impl FieldValidation {
    /// The warnings about these problems of fields, or with strict validation the error.
    pub(crate) fn judge(self, problems: Vec<String>) -> Result<Vec<String>, StrictError> {
        match self {
            Self::Strict if !problems.is_empty() => Err(StrictError(problems)),
            Self::Ignore => Ok(Vec::new()),
            _ => Ok(problems),
        }
    }
}

/// The unknown and duplicate fields that strict validation refuses.
#[derive(Debug, thiserror::Error)]
#[error("strict decoding error: {}", .0.join(", "))]
pub(crate) struct StrictError(Vec<String>);

impl FromStr for FieldValidation {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        match text {
            "Ignore" => Ok(Self::Ignore),
            "" | "Warn" => Ok(Self::Warn),
            "Strict" => Ok(Self::Strict),
            _ => Err(ApiError::Unprocessable(format!("fieldValidation must be Ignore, Warn or Strict, not {text:?}"))),
        }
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
