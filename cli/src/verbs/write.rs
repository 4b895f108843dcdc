//! The write pipeline of `apply`, `create`, `replace`, `run` and `expose`.

use std::collections::HashSet;

use futures::StreamExt;
use serde_json::{Value, json};
use trellis_proto::api::ApplyOutcome;

use super::{DryRun, Failures};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::manifest::{self, Loaded, Manifest, Validate};
use crate::output::{self, Format};
use crate::session::{self, Session, Write, Written, identity};

/// Writes in flight at once. The server commits concurrent writes in one batch.
const WINDOW: usize = 64;
/// Objects above this size are sent one at a time, so that a slow link does not time a whole window out.
const LARGE_BYTES: usize = 64 * 1024;

/// Flags of the verbs that write whole objects.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// How to treat unknown fields
    #[arg(long, global = true, value_enum, default_value = "strict")]
    pub validate: Validate,
    /// Check the request without persisting it
    #[arg(long, global = true, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,
    /// Print the objects in this format
    #[arg(short, long, global = true, value_enum)]
    pub output: Option<Format>,
}

impl Options {
    /// A new object built from flags. With `--dry-run=client` it has a namespace only if `-n` was given.
    pub fn manifest(&self, session: &Session, kind: Kind, mut fields: Value) -> Manifest {
        fields["apiVersion"] = json!(kind.api_version());
        fields["kind"] = json!(kind.name());
        if kind.namespaced() && (session.namespace_given || self.dry_run != DryRun::Client) {
            fields["metadata"]["namespace"] = json!(session.namespace);
        }
        Manifest { kind, object: fields, origin: kind.name().to_owned() }
    }
}

/// Writes manifests in dependency order, and prints one result for each in that order. `done` replaces the word
/// that reports success. It continues after an error, unless the server is unreachable.
pub async fn all(
    session: &Session,
    Loaded { mut manifests, unusable }: Loaded,
    write: Write,
    options: &Options,
    done: Option<&str>,
) -> Result<(), CliError> {
    if !is_local(write, options) {
        session.conn()?;
    }
    manifest::in_order(&mut manifests);
    let mut failures = Failures::of(&unusable);
    let mut printer = Printer::new(options.output, options.dry_run);
    let mut left = manifests.len();
    'batches: for batch in batches(&manifests) {
        let writes = batch.iter().map(|m| async move { (m, one(session, m, write, options).await) });
        let mut results = futures::stream::iter(writes).buffered(WINDOW);
        while let Some((m, result)) = results.next().await {
            left -= 1;
            match result {
                Ok(written) => {
                    let quiet = |w: &str| options.validate == Validate::Ignore && session::is_unknown_field(w);
                    written.warnings.iter().filter(|w| !quiet(w)).for_each(|w| eprintln!("Warning: {w}"));
                    let word = done.unwrap_or(past_tense(write, written.outcome));
                    printer.add(m.kind, written.object, word)?;
                }
                Err(e) => {
                    failures.add_of(&e, (manifests.len() > 1).then_some(m.origin.as_str()));
                    if gives_up(&e, left) {
                        break 'batches;
                    }
                }
            }
        }
    }
    printer.end()?;
    failures.end()
}

/// `create --dry-run=client` only prints, so that its output can be piped into `apply` any number of times.
fn is_local(write: Write, options: &Options) -> bool {
    write == Write::Create && options.dry_run == DryRun::Client
}

fn past_tense(write: Write, outcome: ApplyOutcome) -> &'static str {
    match (write, outcome) {
        (Write::Create, _) | (Write::Apply, ApplyOutcome::Created) => "created",
        (Write::Apply, ApplyOutcome::Unchanged) => "unchanged",
        (Write::Apply, _) => "configured",
        (Write::Replace, _) => "replaced",
    }
}

async fn one(session: &Session, m: &Manifest, write: Write, options: &Options) -> Result<Written, CliError> {
    if is_local(write, options) {
        return Ok(Written { object: m.object.clone(), outcome: ApplyOutcome::Created, warnings: Vec::new() });
    }
    if options.validate == Validate::Strict && !builtin::knows(m.kind) {
        // Only the server has this kind's schema.
        let mut unknown = session.write(write, m.kind, &m.object, true).await?.warnings;
        unknown.retain(|w| session::is_unknown_field(w));
        if !unknown.is_empty() {
            return Err(CliError::Local(builtin::strict_error(m.kind, &m.object, &unknown)));
        }
    }
    session.write(write, m.kind, &m.object, options.dry_run.is_on()).await
}

/// Splits manifests into runs whose writes may overlap: small, distinct objects of one kind.
fn batches(manifests: &[Manifest]) -> Vec<&[Manifest]> {
    let mut out = Vec::new();
    let mut names = HashSet::new();
    let (mut start, mut after_large) = (0, false);
    for (i, m) in manifests.iter().enumerate() {
        let (namespace, name) = identity(&m.object);
        let id = (if m.kind.namespaced() { namespace } else { "" }, name);
        let large = m.object.to_string().len() > LARGE_BYTES;
        let repeated = !name.is_empty() && names.contains(&id);
        if i > start && (m.kind != manifests[start].kind || repeated || large || after_large) {
            out.push(&manifests[start..i]);
            start = i;
            names = HashSet::new();
        }
        names.insert(id);
        after_large = large;
    }
    out.push(&manifests[start..]);
    out
}

/// Whether to stop after this error: if the server is unreachable, each of the `left` objects would time out too.
pub fn gives_up(e: &CliError, left: usize) -> bool {
    if e.is_unreachable() && left > 0 {
        eprintln!("error: giving up on the remaining {left} objects");
    }
    e.is_unreachable()
}

/// Prints a line for each written object, or all of them as JSON or YAML at the end.
pub struct Printer {
    format: Option<Format>,
    dry_run: DryRun,
    objects: Vec<Value>,
}

impl Printer {
    pub fn new(format: Option<Format>, dry_run: DryRun) -> Self {
        Printer { format, dry_run, objects: Vec::new() }
    }

    /// Reports that the object was `done`, such as "created".
    pub fn add(&mut self, kind: Kind, object: Value, done: &str) -> Result<(), CliError> {
        let name = output::name_of(kind, &object);
        match self.format {
            Some(Format::Json | Format::Yaml) => {
                self.objects.push(object);
                Ok(())
            }
            Some(Format::Name) => output::print(&format!("{name}\n")),
            _ => output::print(&format!("{name} {done}{}\n", self.dry_run.suffix())),
        }
    }

    /// Prints the collected objects.
    pub fn end(self) -> Result<(), CliError> {
        match self.format {
            Some(format) if !self.objects.is_empty() => {
                let single = self.objects.len() == 1;
                output::print(&output::whole(format, self.objects, single))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Status;

    #[test]
    fn only_an_unreachable_server_ends_the_run() {
        for (status, want) in
            [(Status::unavailable("x"), true), (Status::not_found("x"), false), (Status::aborted("x"), false)]
        {
            assert_eq!(gives_up(&status.clone().into(), 0), want, "{status}");
        }
    }

    #[test]
    fn writes_overlap_only_where_order_does_not_matter() {
        let manifest = |kind: Kind, name: &str, bytes: usize| Manifest {
            kind,
            object: json!({"metadata": {"name": name}, "data": "x".repeat(bytes)}),
            origin: String::new(),
        };
        let small = |name: &str| manifest(Kind::CONFIG_MAP, name, 1);
        let manifests = [
            manifest(Kind::NAMESPACE, "a", 1),
            small("a"),
            small("b"),
            small("a"),
            small(""),
            small(""),
            manifest(Kind::CONFIG_MAP, "large", LARGE_BYTES),
            small("c"),
        ];
        assert_eq!(batches(&manifests).iter().map(|b| b.len()).collect::<Vec<_>>(), [1, 2, 3, 1, 1]);
    }
}
