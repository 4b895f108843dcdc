//! `patch`: changes some fields of objects.

use serde_json::Value;
use trellis_model::merge;
use trellis_model::patch::strategic_merge;
use trellis_model::schema::Schema;

use super::edit::difference;
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::session::{Session, identity};
use crate::{output, target, yaml};

pub const EXAMPLES: &str = r#"Examples:
  trellis patch deploy/web -p '{"spec":{"replicas":3}}'
  trellis patch deploy web -p 'spec: {template: {spec: {containers: [{name: web, image: "nginx:1.29"}]}}}'
  trellis patch node n1 --type=json -p '[{"op":"remove","path":"/spec/taints"}]'"#;

/// Arguments of `patch`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE", required = true)]
    resources: Vec<String>,
    /// The patch, as JSON or YAML
    #[arg(short, long, required_unless_present = "patch_file", conflicts_with = "patch_file")]
    patch: Option<String>,
    /// File that contains the patch
    #[arg(long, value_name = "FILE")]
    patch_file: Option<String>,
    /// Patch this subresource: status, resize or ephemeralcontainers
    #[arg(long, default_value = "", hide_default_value = true)]
    subresource: String,
    /// Patch type
    #[arg(long = "type", value_enum, default_value = "strategic")]
    form: Form,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

/// How a change is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Form {
    /// Strategic merge patch: list items are matched by name
    Strategic,
    /// JSON merge patch (RFC 7386): lists are replaced
    Merge,
    /// JSON patch (RFC 6902): a list of operations
    Json,
}

/// Changes one object after the other.
pub async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let targets = target::parse(session.kinds().await?, &args.resources)?;
    if let Some(t) = targets.iter().find(|t| t.name.is_none()) {
        return Err(CliError::Usage(format!("specify which {} to patch: `trellis patch TYPE/NAME`", t.kind)));
    }
    let text = match (&args.patch, &args.patch_file) {
        (Some(text), _) => text.clone(),
        (None, file) => {
            let file = file.as_deref().unwrap_or_default();
            crate::manifest::read_file(file.as_ref())?.text
        }
    };
    let change = match yaml::parse(&text).map_err(|e| CliError::Usage(format!("invalid patch: {e}")))?.as_slice() {
        [one] => one.clone(),
        all => return Err(CliError::Usage(format!("invalid patch: expected one document, not {}", all.len()))),
    };
    let mut failures = Failures::new();
    for (kind, object) in select(&session, &targets, "", &mut failures).await? {
        let (namespace, name) = identity(&object);
        let changed = unless_changed(async || {
            let now = session.get(kind, namespace, name).await?;
            let Some(mut patch) = difference(&now, &patched(kind, &now, &change, args.form)?) else { return Ok(false) };
            // A list is replaced whole: only the one that was read.
            patch["metadata"]["resourceVersion"] = now["metadata"]["resourceVersion"].clone();
            session
                .patch_subresource(kind, (namespace, name), &args.subresource, &patch, args.dry_run.is_on())
                .await
                .map(|_| true)
        });
        if let Some(changed) = failures.take(changed.await)? {
            let note = if changed { "" } else { " (no change)" };
            output::print(&format!("{} patched{}{note}\n", output::name_of(kind, &object), args.dry_run.suffix()))?;
        }
    }
    failures.end()
}

/// The object as the change makes it. Pure.
fn patched(kind: Kind, now: &Value, change: &Value, form: Form) -> Result<Value, CliError> {
    let wrong = |why: String| Err(CliError::Usage(format!("invalid patch: {why}")));
    if form != Form::Json && !change.is_object() {
        return wrong(
            "expected an object, such as spec: {replicas: 3}; a list of operations needs --type=json".to_owned(),
        );
    }
    let mut out = now.clone();
    match form {
        Form::Merge => merge::rfc7386(&mut out, change),
        Form::Strategic => match (directive(change), builtin::resource(kind)) {
            (None, _) => out = builtin::strategic_merge(kind, now, change),
            (Some(_), Some(resource)) => {
                if let Err(why) = strategic_merge(Schema::builtin(resource), &mut out, change) {
                    return wrong(why.to_string());
                }
            }
            (Some(directive), None) => {
                return wrong(format!(
                    "{directive:?} is not supported for {kind}; use --type=json to remove list items"
                ));
            }
        },
        Form::Json => {
            let operations = serde_json::from_value::<json_patch::Patch>(change.clone());
            let done = operations
                .map_err(|e| e.to_string())
                .and_then(|operations| json_patch::patch(&mut out, &operations).map_err(|e| e.to_string()));
            if let Err(why) = done {
                return wrong(why);
            }
        }
    }
    Ok(out)
}

/// The first word such as `$patch`, by which kubectl's strategic patches remove and order items.
fn directive(change: &Value) -> Option<&str> {
    match change {
        Value::Object(fields) => fields
            .iter()
            .find_map(|(name, value)| if name.starts_with('$') { Some(name.as_str()) } else { directive(value) }),
        Value::Array(items) => items.iter().find_map(directive),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn lists_are_merged_replaced_or_edited() {
        let web = |containers: Value| {
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
                "spec": {"replicas": 2, "template": {"spec": {"containers": containers}}}})
        };
        let now = web(json!([{"name": "a", "image": "x:1", "tty": true}, {"name": "b", "image": "y:1"}]));
        let of = |form: Form, change: Value| {
            let out = patched(Kind::DEPLOYMENT, &now, &change, form).unwrap();
            out["spec"]["template"]["spec"]["containers"].clone()
        };
        let change = json!({"spec": {"template": {"spec": {"containers": [{"name": "a", "image": "x:2"}]}}}});
        let merged = json!([{"name": "a", "image": "x:2", "tty": true}, {"name": "b", "image": "y:1"}]);
        assert_eq!(of(Form::Strategic, change.clone()), merged);
        assert_eq!(of(Form::Merge, change.clone()), json!([{"name": "a", "image": "x:2"}]));
        let path = "/spec/template/spec/containers/0";
        let removed = json!([{"name": "b", "image": "y:1"}]);
        assert_eq!(of(Form::Json, json!([{"op": "remove", "path": path}])), removed);
        let delete = json!({"spec": {"template": {"spec": {"containers": [{"name": "a", "$patch": "delete"}]}}}});
        assert_eq!(of(Form::Strategic, delete), removed);
        for (form, change, why) in [
            (Form::Json, change, "invalid patch"),
            (Form::Json, json!([{"op": "remove", "path": "/spec/none"}]), "invalid patch"),
            (Form::Merge, json!([]), "--type=json"),
            (Form::Strategic, json!({"spec": {"$patch": "remove"}}), "$patch must be"),
        ] {
            let told = patched(Kind::DEPLOYMENT, &now, &change, form).unwrap_err().to_string();
            assert!(told.contains(why), "{told}");
        }
    }
}
