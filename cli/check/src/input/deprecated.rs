//! The interface of 0.5.0.
#![expect(deprecated)]

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use trellis_cli_core::error::CliError;
use trellis_cli_core::manifest::Input;
use trellis_cli_core::manifest::program::RunError;

use super::tools::{BuildError, Tools};
use super::{Inputs, Sources};

/// Builds the kustomization in a folder.
#[deprecated(note = "`Inputs::read` runs kustomize itself")]
pub type Kustomize<'a> = &'a dyn Fn(&Path) -> Result<Input, CliError>;

impl Tools for Option<Kustomize<'_>> {
    fn kustomize(&mut self, folder: &Path) -> Result<String, BuildError> {
        let build = self.ok_or(BuildError::NoKustomize)?;
        let failed = |error: CliError| BuildError::Run("kustomize", RunError::Failed(error.to_string()));
        Ok(build(folder).map_err(failed)?.text)
    }

    fn helm(&mut self, _: &[OsString]) -> Result<String, BuildError> {
        Err(BuildError::NoHelm)
    }

    fn unpack(&mut self, _: &Path) -> Result<String, BuildError> {
        Err(BuildError::NoHelm)
    }
}

impl Inputs {
    /// Reads files, and folders with their subfolders. Charts are not rendered.
    #[deprecated(note = "use `Inputs::read`")]
    pub fn add_paths(&mut self, paths: &[PathBuf], mut kustomize: Option<Kustomize<'_>>) -> Result<(), CliError> {
        self.add_sources(&Sources { paths: paths.to_vec(), ..Sources::default() }, &mut kustomize)
    }

    /// Reads YAML or JSON documents. `origin` names the text in the report.
    #[deprecated(note = "use `Inputs::read` with `Sources::stdin`")]
    pub fn add_text(&mut self, origin: &str, text: &str) {
        let stdin = Some(Input { origin: origin.to_owned(), text: text.to_owned() });
        if let Err(error) = self.add_sources(&Sources { stdin, ..Sources::default() }, &mut None::<Kustomize<'_>>) {
            self.fail(origin, error);
        }
    }
}
