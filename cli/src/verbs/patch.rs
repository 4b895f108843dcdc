//! `patch`: changes some fields of objects.

use futures::StreamExt;
use serde_json::Value;
use trellis_client::{ApplyOutcome, Patch, Written};
use trellis_model::merge::rfc7386;
use trellis_model::patch::{PatchError, json_patch, strategic_merge};
use trellis_model::schema::Schema;

use super::choice::named_targets;
use super::concurrent::{self, LARGE_BYTES, Subject};
use super::printer::Printer;
use super::{DryRun, Failures, select};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::manifest::Source;
use crate::output::{Output, OutputParser};
use crate::session::{self, Session, identity};
use crate::yaml;

pub(crate) const EXAMPLES: &str = r#"Examples:
  trellis patch deploy/web -p '{"spec":{"replicas":3}}'
  trellis patch deploy web -p 'spec: {template: {spec: {containers: [{name: web, image: "nginx:1.29"}]}}}'
  trellis patch node n1 --type=json -p '[{"op":"remove","path":"/spec/taints"}]'"#;

/// Arguments of `patch`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// The patch, as JSON or YAML
    #[arg(short, long, required_unless_present = "patch_file", conflicts_with = "patch_file")]
    patch: Option<String>,
    /// File that contains the patch
    #[arg(long, value_name = "FILE")]
    patch_file: Option<String>,
    /// Patch this subresource: status, scale, resize or ephemeralcontainers
    #[arg(long, default_value = "", hide_default_value = true)]
    subresource: String,
    /// Patch type
    #[arg(long = "type", value_name = "FORM", value_enum, default_value = "strategic")]
    patch_type: PatchType,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write)]
    output: Option<Output>,
}

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum PatchType {
    /// Strategic merge patch: list items are matched by name
    Strategic,
    /// JSON merge patch (RFC 7386): lists are replaced
    Merge,
    /// JSON patch (RFC 6902): a list of operations
    Json,
}

impl PatchType {
    pub(super) fn patch(self, body: Value) -> Patch<Value> {
        match self {
            Self::Strategic => Patch::Strategic(body),
            Self::Merge => Patch::Merge(body),
            Self::Json => Patch::Json(body),
        }
    }

    /// Patches a copy of the object here, with the server's code.
    pub(super) fn apply(self, kind: Kind, object: &Value, patch: &Value) -> Result<Value, PatchError> {
        let mut patched = object.clone();
        match (self, builtin::resource(kind)) {
            (Self::Json, _) => json_patch(&mut patched, patch)?,
            (Self::Merge, _) => rfc7386(&mut patched, patch),
            (Self::Strategic, Some(resource)) => strategic_merge(Schema::builtin(resource), &mut patched, patch)?,
            (Self::Strategic, None) => {
                let why = "custom resources do not support strategic merge patches; use a merge or JSON patch";
                return Err(PatchError::Malformed(why.to_owned()));
            }
        }
        Ok(patched)
    }
}

/// Sends the patch for each object.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (targets, unusable) = named_targets("patch", &args.resources, &args.source, &session).await?;
    let text = match (&args.patch, &args.patch_file) {
        (Some(text), _) => text.clone(),
        (None, file) => {
            let file = file.as_deref().unwrap_or_default();
            crate::manifest::read_file(file.as_ref())?.text
        }
    };
    let patch = args.patch_type.patch(parse(&text, args.patch_type)?);
    let mut failures = Failures::of(&unusable);
    let mut printer = Printer::new(args.output.as_ref(), args.dry_run);
    let objects = select(&session, &targets, None, &mut failures).await?;
    let mut results = concurrent::calls(
        &objects,
        |(kind, object)| Subject::of(*kind, object).alone_if(text.len() > LARGE_BYTES),
        |(kind, object)| one(&session, *kind, object, &patch, &args),
    );
    while let Some(((kind, _), result)) = results.next().await {
        if let Some(written) = failures.take(result)? {
            session::warn(&written.warnings);
            let note = if written.outcome == ApplyOutcome::Unchanged { " (no change)" } else { "" };
            printer.add_with_note(*kind, written.object, "patched", note)?;
        }
    }
    printer.end()?;
    failures.end()
}

async fn one(
    session: &Session,
    kind: Kind,
    object: &Value,
    patch: &Patch<Value>,
    args: &Args,
) -> Result<Written, CliError> {
    let (namespace, name) = identity(object);
    let params = args.dry_run.patch_params("kubectl-patch");
    let api = session.api(kind, namespace)?;
    session.run(api.patch_subresource(&args.subresource, name, &params, patch)).await
}

fn parse(text: &str, patch_type: PatchType) -> Result<Value, CliError> {
    let invalid = |why: &str| CliError::Usage(format!("invalid patch: {why}"));
    let documents = yaml::parse(text).map_err(|why| invalid(&why))?;
    match (documents.as_slice(), patch_type) {
        ([patch @ Value::Array(_)], PatchType::Json) => Ok(patch.clone()),
        ([_], PatchType::Json) => Err(invalid("--type=json needs a list of operations")),
        ([patch @ Value::Object(_)], _) => Ok(patch.clone()),
        ([_], _) => {
            Err(invalid("expected an object, such as spec: {replicas: 3}; a list of operations needs --type=json"))
        }
        (all, _) => Err(invalid(&format!("expected one document, not {}", all.len()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn a_patch_must_have_the_shape_of_its_type() {
        assert!(parse("a: 1", PatchType::Strategic).is_ok() && parse("[]", PatchType::Json).is_ok());
        for (text, patch_type, why) in [
            ("a: 1", PatchType::Json, "needs a list"),
            ("[]", PatchType::Merge, "--type=json"),
            ("a: 1\n---\nb: 1", PatchType::Merge, "not 2"),
        ] {
            let told = parse(text, patch_type).unwrap_err().to_string();
            assert!(told.contains(why), "{told}");
        }
    }
}
