//! `edit`: change objects in an editor.

use std::path::Path;
use std::{env, fs, io};

use serde_json::Value;
use tonic::Status;
use trellis_client::PatchParams;
use trellis_model::apply::{remove_server_fields, without_nulls};
use trellis_model::patch::{merge_diff, strategic_diff};
use trellis_model::schema::Schema;
use trellis_proto::client::request_id;

use super::choice::named_targets;
use super::patch::PatchType;
use super::{Failures, select, unless_changed, write};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::manifest::{Source, Validate};
use crate::output::{self, Format};
use crate::session::{Session, identity};
use crate::{platform, yaml};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis edit deploy/web
  EDITOR='code --wait' trellis edit configmap settings";

const HEAD: &str = "# Lines that start with # are ignored, and an empty file cancels the edit.\n\
    # If saving fails, this file is reopened with the error.\n#\n";
/// The exit code of what better words may mend.
const REFUSED: u8 = 1;

/// Arguments of `edit`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…, opened in $KUBE_EDITOR, $EDITOR or vi
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// How to treat unknown fields
    #[arg(long, value_enum, default_value = "strict")]
    validate: Validate,
    /// Record the edited object as the last applied manifest
    #[arg(long)]
    save_config: bool,
}

/// Opens one object after the other.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (targets, unusable) = named_targets("edit", &args.resources, &args.source, &session).await?;
    let mut failures = Failures::of(&unusable);
    for (kind, object) in select(&session, &targets, None, &mut failures).await? {
        let path = env::temp_dir().join(format!("trellis-edit-{}.yaml", request_id()));
        let done = edit(&session, kind, &object, &path, &args).await;
        if done.is_ok() {
            // One that the editor has moved away is gone already.
            let _ = fs::remove_file(&path);
        } else if path.exists() {
            eprintln!("A copy of your changes has been stored to {}", path.display());
        }
        failures.take(done)?;
    }
    failures.end()
}

async fn edit(session: &Session, kind: Kind, object: &Value, path: &Path, args: &Args) -> Result<(), CliError> {
    let bad = |e: io::Error| CliError::Local(format!("{}: {e}", path.display()));
    let editor = ["KUBE_EDITOR", "EDITOR"].into_iter().filter_map(|v| env::var(v).ok()).find(|e| !e.is_empty());
    let editor = editor.as_deref().unwrap_or(platform::DEFAULT_EDITOR);
    // It may be a Secret.
    trellis_atomic_file::write_options(0o600).create_new(true).open(path).map_err(bad)?;
    let before = output::whole(Format::Yaml, vec![object.clone()], true);
    let (mut text, mut reason) = (before.clone(), String::new());
    loop {
        fs::write(path, format!("{HEAD}{reason}{text}")).map_err(bad)?;
        output::at_the_readers_pace(|| open(editor, path))?;
        let edited = crate::manifest::read_file(path)?.text;
        let edited: String = edited.split_inclusive('\n').filter(|l| !l.starts_with('#')).collect();
        let saved = match versions(&before, &edited) {
            Ok(None) => {
                eprintln!("Edit cancelled, no changes made.");
                return Ok(());
            }
            Ok(Some(versions)) => save(session, kind, versions, args).await,
            Err(error) => Err(error),
        };
        match saved {
            Ok(()) => return output::print(&format!("{} edited\n", output::name_of(kind, object))),
            // Whoever leaves it as it was refused gives up.
            Err(e) if e.exit_code() == REFUSED && edited != text => {
                reason = e.to_string().lines().map(|l| format!("# {l}\n")).collect();
            }
            Err(e) => return Err(e),
        }
        text = edited;
    }
}

fn open(editor: &str, path: &Path) -> Result<(), CliError> {
    match platform::shell(editor, &[path]).status().map_err(CliError::local)? {
        status if status.success() => Ok(()),
        status => Err(CliError::Local(format!("the editor {editor:?} failed ({status}); set EDITOR to use another"))),
    }
}

/// An object before and after the edit.
struct Versions {
    original: Value,
    edited: Value,
}

/// `None` if both texts say the same, or the edited one says nothing.
fn versions(before: &str, edited: &str) -> Result<Option<Versions>, CliError> {
    let [before, edited] = [before, edited].map(|text| yaml::parse(text).map_err(CliError::Local));
    match (before?.as_slice(), edited?.as_slice()) {
        (_, []) => Ok(None),
        ([original], [edited]) if original == edited => Ok(None),
        ([original], [edited]) if edited["metadata"].is_object() => {
            let fixed = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace", "/metadata/uid"];
            match fixed.into_iter().find(|field| original.pointer(field) != edited.pointer(field)) {
                Some(field) => Err(CliError::Local(format!("{} cannot be changed", field[1..].replace('/', ".")))),
                None => Ok(Some(Versions { original: original.clone(), edited: edited.clone() })),
            }
        }
        _ => Err(CliError::local("expected one object, with apiVersion, kind and metadata")),
    }
}

/// The patch from one version to another: a strategic one, if the kind supports that.
fn diff(kind: Kind, from: &Value, to: &Value) -> Result<(PatchType, Value), CliError> {
    let Some(resource) = builtin::resource(kind) else { return Ok((PatchType::Merge, merge_diff(from, from, to))) };
    let patch = strategic_diff(Schema::builtin(resource), from, from, to).map_err(CliError::local)?;
    Ok((PatchType::Strategic, patch))
}

/// Whether the edit and the changes that led to `now` give different results, depending on which comes first.
fn conflicts(kind: Kind, Versions { original, edited }: &Versions, now: &Value) -> Result<bool, CliError> {
    let rebased = |change: &Value, onto: &Value| {
        let (patch_type, patch) = diff(kind, original, change)?;
        let mut object = patch_type.apply(kind, onto, &patch).map_err(CliError::local)?;
        // The server ignores an edited status.
        object["status"] = Value::Null;
        Ok::<_, CliError>(without_nulls(&object))
    };
    let is_recreated = now["metadata"]["uid"] != original["metadata"]["uid"];
    let content = |object: &Value| {
        let mut object = object.clone();
        remove_server_fields(&mut object);
        object
    };
    let is_changed = content(now) != content(original);
    Ok(is_recreated || is_changed && rebased(edited, now)? != rebased(now, edited)?)
}

/// Writes the edit, unless somebody else has changed the same fields meanwhile.
async fn save(session: &Session, kind: Kind, mut versions: Versions, args: &Args) -> Result<(), CliError> {
    if args.save_config {
        write::save_config(&mut versions.edited);
    }
    let (patch_type, patch) = diff(kind, &versions.original, &versions.edited)?;
    let params = PatchParams::apply("kubectl-edit").validation(args.validate.into());
    let (namespace, name) = identity(&versions.original);
    let api = session.api(kind, namespace)?;
    let saved = unless_changed(async || {
        let now = session.get(kind, namespace, name).await?;
        if conflicts(kind, &versions, &now)? {
            let id = output::name_of(kind, &now);
            return Err(Status::aborted(format!("{id} was modified during the edit; edit the latest version")).into());
        }
        let mut patch = patch.clone();
        if patch["metadata"]["resourceVersion"].is_null() {
            patch["metadata"]["resourceVersion"] = now["metadata"]["resourceVersion"].clone();
        }
        session.run_and_warn(api.patch(name, &params, &patch_type.patch(patch))).await
    });
    saved.await.map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn an_edit_is_one_object_of_the_same_identity() {
        let before = "a: 1\nmetadata: {name: x}\n";
        for unchanged in [before, "metadata: {name: x}\na: 1\n", ""] {
            assert!(versions(before, unchanged).unwrap().is_none(), "{unchanged}");
        }
        assert!(versions(before, "metadata: {name: x}").unwrap().is_some());
        for broken in ["a: [", "a: 1\n", "metadata: x\n", "metadata: {}\n---\nmetadata: {}\n", "metadata: {name: y}"] {
            assert!(versions(before, broken).is_err(), "{broken}");
        }
    }

    #[test]
    fn only_a_change_of_the_same_field_conflicts() {
        let web = |replicas: u32, image: &str, args: &[&str]| {
            let containers = json!([{"name": "a", "image": image, "args": args}]);
            json!({"metadata": {"name": "web"}, "spec": {"replicas": replicas, "template": {"spec": {"containers": containers}}}})
        };
        let versions = Versions { original: web(1, "a", &["x"]), edited: web(1, "b", &["x", "y"]) };
        for (now, want) in [
            (web(1, "a", &["x"]), false),
            (web(5, "a", &["x"]), false),
            (web(1, "b", &["x"]), false),
            (web(1, "c", &["x"]), true),
            (web(1, "a", &["x", "z"]), true),
        ] {
            assert_eq!(conflicts(Kind::DEPLOYMENT, &versions, &now).unwrap(), want, "{now}");
        }
    }

    #[test]
    fn an_editor_may_have_arguments_and_may_fail() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "colour: green\n").unwrap();
        open("sed -i s/green/red/", file.path()).unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "colour: red\n");
        assert!(open("false", file.path()).unwrap_err().to_string().contains("\"false\" failed"));
    }
}
