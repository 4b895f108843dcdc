//! What the tables of a scenario file share: durations, paths, and errors that name their line.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use toml::Spanned;
use trellis_lab_core::base::text_file::LineIndex;
use trellis_model::message::shorten;

use super::{or_default, parse_duration};
use crate::{Error, Result, topology::Topology};

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Time(pub Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse_duration(&text).map(Self)
    }
}

pub(super) fn time_or(given: Option<Time>, default: Duration) -> Duration {
    or_default(given.map(|time| time.0), default)
}

pub(super) fn span<T>(field: &Option<Spanned<T>>) -> Option<Range<usize>> {
    field.as_ref().map(Spanned::span)
}

pub(super) fn value<T: Clone>(field: &Option<Spanned<T>>) -> Option<T> {
    field.clone().map(Spanned::into_inner)
}

/// Whether it is an RFC 1123 label, as the names of containers and namespaces are.
pub(super) fn is_label(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&name.len()) && name.chars().all(is_allowed)
}

pub(super) struct Source<'a> {
    pub path: &'a Path,
    /// What relative paths refer to, and where commands run.
    pub directory: &'a Path,
    pub lines: &'a LineIndex,
    pub topology: &'a Topology,
}

impl Source<'_> {
    pub fn origin(&self, span: Range<usize>) -> String {
        let line = self.lines.line(span.start);
        format!("{}:{line}", self.path.display())
    }

    pub fn error(&self, span: Range<usize>, why: impl Into<String>) -> Error {
        Error::Format { what: self.origin(span), why: shorten(why.into()) }
    }

    /// Fails if the file has the field at `span`.
    pub fn forbid(&self, span: Option<Range<usize>>, why: impl Into<String>) -> Result<()> {
        span.map_or(Ok(()), |span| Err(self.error(span, why)))
    }

    /// The value of an optional field, or the error `why` if it is not valid.
    pub(crate) fn validated<T: Clone>(
        &self,
        field: &Option<Spanned<T>>,
        is_valid: impl FnOnce(&T) -> bool,
        why: impl Into<String>,
    ) -> Result<Option<T>> {
        self.forbid(field.as_ref().filter(|field| !is_valid(field.get_ref())).map(Spanned::span), why)?;
        Ok(value(field))
    }

    pub fn file(&self, file: &Spanned<PathBuf>) -> Result<PathBuf> {
        let path = self.directory.join(file.get_ref());
        if path.is_file() { Ok(path) } else { Err(self.error(file.span(), format!("{path:?} is not a file"))) }
    }
}
