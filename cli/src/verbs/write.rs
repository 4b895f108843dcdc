//! The write pipeline of `apply`, `create`, `replace`, `run` and `expose`.

use futures::StreamExt;
use serde_json::{Value, json};
use trellis_client::{ApplyOutcome, Patch, PatchParams, PostParams, Written};
use trellis_model::apply::{LAST_APPLIED, annotation_text};
use trellis_model::merge::rfc7386;

use super::concurrent::{self, Subject};
use super::printer::{Printer, TemplateInput};
use super::{DryRun, Failures};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::{self, Loaded, Manifest, Validate};
use crate::output::{Output, OutputParser};
use crate::session::{self, Session, identity};

/// Flags of the verbs that write whole objects.
#[derive(clap::Args, Debug)]
pub(crate) struct Options {
    /// How to treat unknown fields
    #[arg(long, global = true, value_enum, default_value = "strict")]
    pub validate: Validate,
    /// Check the request without persisting it
    #[arg(long, global = true, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, global = true, value_parser = OutputParser::Write)]
    pub output: Option<Output>,
    /// Record each object as the last applied manifest, for a later apply
    #[arg(long, global = true)]
    save_config: bool,
    /// Name of the owner of the fields that are set [default: kubectl's for this command]
    #[arg(long, global = true, value_name = "NAME")]
    field_manager: Option<String>,
}

/// How a manifest is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Replace,
    ClientSideApply,
    ServerSideApply { force: bool },
}

/// What a verb does with each manifest.
#[derive(Clone, Copy)]
pub(crate) struct Action {
    pub operation: Operation,
    /// The default of `--field-manager`.
    pub manager: &'static str,
    /// The word that reports success. `None` if it depends on the outcome, as with `apply`.
    pub done: Option<&'static str>,
}

impl Action {
    pub(crate) const CREATE: Self = Self::create("kubectl-create", "created");
    pub(crate) const REPLACE: Self =
        Self { operation: Operation::Replace, manager: "kubectl-replace", done: Some("replaced") };
    pub(crate) const APPLY: Self =
        Self { operation: Operation::ClientSideApply, manager: "kubectl-client-side-apply", done: None };

    pub(crate) const fn create(manager: &'static str, done: &'static str) -> Self {
        Self { operation: Operation::Create, manager, done: Some(done) }
    }

    /// `create --dry-run=client` only prints, so that its output can be piped into `apply` any number of times.
    fn is_local(self, options: &Options) -> bool {
        self.operation == Operation::Create && options.dry_run == DryRun::Client
    }

    fn template_input(self) -> TemplateInput {
        match self.operation {
            Operation::Create | Operation::Replace => TemplateInput::EachObject,
            Operation::ClientSideApply | Operation::ServerSideApply { .. } => TemplateInput::List,
        }
    }
}

/// Names the field manager of `create`, for other verbs that create an object.
pub(crate) fn create_params() -> PostParams {
    PostParams { field_manager: Some(Action::CREATE.manager.to_owned()), ..PostParams::default() }
}

impl Options {
    /// A new object built from flags. With `--dry-run=client` it has a namespace only if `-n` was given.
    pub(crate) fn manifest(&self, session: &Session, kind: Kind, mut fields: Value) -> Manifest {
        fields["apiVersion"] = json!(kind.api_version());
        fields["kind"] = json!(kind.name());
        if kind.namespaced() && (session.namespace_given || self.dry_run != DryRun::Client) {
            fields["metadata"]["namespace"] = json!(session.namespace);
        }
        Manifest { kind, object: fields, origin: kind.name().to_owned() }
    }
}

/// Writes manifests in dependency order, and prints one result for each in that order. It continues
/// after an error, unless the server is unreachable.
pub(crate) async fn all(
    session: &Session,
    Loaded { mut manifests, unusable }: Loaded,
    action: Action,
    options: &Options,
) -> Result<(), CliError> {
    if !action.is_local(options) {
        session.conn()?;
    }
    manifest::in_order(&mut manifests);
    let mut failures = Failures::of(&unusable);
    let mut printer = Printer::new(options.output.as_ref(), options.dry_run).template_input(action.template_input());
    let mut left = manifests.len();
    let mut results =
        concurrent::calls(&manifests, |m| Subject::of(m.kind, &m.object), |m| one(session, m, action, options));
    while let Some((m, result)) = results.next().await {
        left -= 1;
        match result {
            Ok(written) => {
                session::warn(&written.warnings);
                let word = action.done.unwrap_or(past_tense(written.outcome));
                printer.add(m.kind, written.object, word)?;
            }
            Err(e) => {
                failures.add_of(&e, (manifests.len() > 1).then_some(m.origin.as_str()));
                if e.is_conflict() && action.operation == (Operation::ServerSideApply { force: false }) {
                    eprintln!("Remove contested fields from the manifest, or take them with --force-conflicts.");
                }
                if gives_up(&e, left) {
                    break;
                }
            }
        }
    }
    printer.end()?;
    failures.end()
}

fn past_tense(outcome: ApplyOutcome) -> &'static str {
    match outcome {
        ApplyOutcome::Created => "created",
        ApplyOutcome::Unchanged => "unchanged",
        ApplyOutcome::Configured | ApplyOutcome::Unspecified => "configured",
    }
}

/// Writes one manifest. Its warnings are not printed.
pub(crate) async fn one(
    session: &Session,
    m: &Manifest,
    action: Action,
    options: &Options,
) -> Result<Written, CliError> {
    let mut object = m.object.clone();
    if matches!(action.operation, Operation::Create | Operation::Replace) {
        // As in kubectl, an annotation that is there is kept current.
        if options.save_config || object["metadata"]["annotations"][LAST_APPLIED].is_string() {
            save_config(&mut object);
        }
        // The output of `get -o yaml` has the version of another object.
        if let (Operation::Create, Some(metadata)) = (action.operation, object["metadata"].as_object_mut()) {
            metadata.shift_remove("resourceVersion");
        }
    }
    if matches!(action.operation, Operation::ServerSideApply { .. }) && m.kind == Kind::SECRET {
        refuse_null_values(&object)?;
    }
    if action.is_local(options) {
        return Ok(Written { object, outcome: ApplyOutcome::Created, warnings: Vec::new() });
    }
    let manager = options.field_manager.as_deref().filter(|name| !name.is_empty()).unwrap_or(action.manager);
    let params = PostParams {
        dry_run: options.dry_run.is_on(),
        field_manager: Some(manager.to_owned()),
        field_validation: Some(options.validate.into()),
    };
    let (namespace, name) = identity(&object);
    let api = session.api(m.kind, namespace)?;
    let write = async {
        match action.operation {
            Operation::Create => api.create_with(&params, &object).await,
            Operation::Replace => api.replace(name, &params, &object).await,
            Operation::ClientSideApply => api.patch(name, &params.into(), &Patch::ClientSideApply(&object)).await,
            Operation::ServerSideApply { force } => {
                let params = PatchParams { force, ..PatchParams::from(params) };
                api.patch(name, &params, &Patch::Apply(&object)).await
            }
        }
    };
    session.run(write).await
}

/// Server-side apply stores a null as an empty value, so an unset variable would erase a password.
fn refuse_null_values(secret: &Value) -> Result<(), CliError> {
    for field in ["data", "stringData"] {
        let mut values = secret[field].as_object().into_iter().flatten();
        if let Some((key, _)) = values.find(|(_, value)| value.is_null()) {
            let name = identity(secret).1;
            return Err(CliError::Local(format!(
                "Secret {name:?}: {field}.{key} has no value; write \"\" for an empty one"
            )));
        }
    }
    Ok(())
}

/// Records an object in its own annotation, as `apply` does.
pub(crate) fn save_config(object: &mut Value) {
    let text = annotation_text(object);
    rfc7386(object, &json!({"metadata": {"annotations": {LAST_APPLIED: text}}}));
}

/// Whether to stop after this error: if the server is unreachable, each of the `left` objects would time out too.
pub(crate) fn gives_up(e: &CliError, left: usize) -> bool {
    if e.is_unreachable() && left > 0 {
        eprintln!("error: giving up on the remaining {left} objects");
    }
    e.is_unreachable()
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
}
