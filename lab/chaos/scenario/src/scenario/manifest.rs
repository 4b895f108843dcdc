//! Where a scenario's objects come from.

use std::path::{Path, PathBuf};

use serde_json::Value;
use toml::Spanned;

use super::source::Source;
use crate::{Result, objects::Workload};

/// Among a scenario's `manifests`, it stands for standard input.
pub const STDIN: &str = "-";
/// The fields of a scenario that say what to deploy.
pub const DEPLOYMENT_KEYS: [&str; 4] = ["manifests", "values", "namespace", "images"];

impl Source<'_> {
    /// A file, a directory, or standard input.
    pub(super) fn manifest(&self, name: &Spanned<PathBuf>) -> Result<PathBuf> {
        if name.get_ref() == Path::new(STDIN) {
            return Ok(STDIN.into());
        }
        let path = self.directory.join(name.get_ref());
        if path.exists() {
            Ok(path)
        } else {
            Err(self.error(name.span(), format!("{path:?} is not a file or directory")))
        }
    }
}

/// The object may be of a kind that Trellis does not serve.
pub fn name_of(object: &Value) -> Workload {
    let field = |path| object.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let namespace = Some(field("/metadata/namespace")).filter(|name| !name.is_empty());
    Workload::new(field("/kind"), namespace.unwrap_or("default"), field("/metadata/name"))
}
