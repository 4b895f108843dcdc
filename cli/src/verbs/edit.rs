//! `edit`: change objects in an editor.

use std::path::Path;
use std::{env, fs, io};

use serde_json::{Map, Value};
use tonic::Status;
use trellis_proto::client::request_id;

use super::{Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, Format};
use crate::session::{Session, identity};
use crate::{platform, target, yaml};

pub const EXAMPLES: &str = "Examples:
  trellis edit deploy/web
  EDITOR='code --wait' trellis edit configmap settings";

const HEAD: &str = "# Lines that start with # are ignored, and an empty file cancels the edit.\n\
    # If saving fails, this file is reopened with the error.\n#\n";
/// The exit code of what better words may mend.
const REFUSED: u8 = 1;

/// Arguments of `edit`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// TYPE NAME… or TYPE/NAME…, opened in $KUBE_EDITOR, $EDITOR or vi
    #[arg(value_name = "RESOURCE", required = true)]
    resources: Vec<String>,
}

/// Opens one object after the other.
pub async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let targets = target::parse(session.kinds().await?, &args.resources)?;
    if let Some(t) = targets.iter().find(|t| t.name.is_none()) {
        return Err(CliError::Usage(format!("specify which {} to edit: `trellis edit TYPE/NAME`", t.kind)));
    }
    let mut failures = Failures::new();
    for (kind, object) in select(&session, &targets, "", &mut failures).await? {
        let path = env::temp_dir().join(format!("trellis-edit-{}.yaml", request_id()));
        let done = edit(&session, kind, &object, &path).await;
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

async fn edit(session: &Session, kind: Kind, object: &Value, path: &Path) -> Result<(), CliError> {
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
        let edited = fs::read_to_string(path).map_err(bad)?;
        let edited: String = edited.split_inclusive('\n').filter(|l| !l.starts_with('#')).collect();
        let saved = match change(&before, &edited) {
            Ok(None) => {
                eprintln!("Edit cancelled, no changes made.");
                return Ok(());
            }
            Ok(Some(patch)) => save(session, kind, object, &patch).await,
            Err(why) => Err(CliError::Local(why)),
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

/// The merge patch from one text to the other; None: they say the same, or the other says nothing.
fn change(before: &str, edited: &str) -> Result<Option<Value>, String> {
    match (yaml::parse(before)?.as_slice(), yaml::parse(edited)?.as_slice()) {
        (_, []) => Ok(None),
        ([from], [to]) if to["metadata"].is_object() => Ok(difference(from, to)),
        _ => Err("expected one object, with apiVersion, kind and metadata".to_owned()),
    }
}

/// The merge patch from one to the other; None: they are the same.
pub(super) fn difference(from: &Value, to: &Value) -> Option<Value> {
    match (from, to) {
        _ if from == to => None,
        (Value::Object(a), Value::Object(b)) => {
            let gone = a.keys().filter(|k| !b.contains_key(*k)).map(|k| (k.clone(), Value::Null));
            let changed = b.iter().filter_map(|(k, v)| {
                let patch = difference(a.get(k).unwrap_or(&Value::Null), v)?;
                Some((k.clone(), patch))
            });
            Some(Value::Object(gone.chain(changed).collect::<Map<String, Value>>()))
        }
        _ => Some(to.clone()),
    }
}

/// Writes the change, unless somebody else has changed more than status and metadata meanwhile: a patch replaces
/// whole lists.
async fn save(session: &Session, kind: Kind, object: &Value, patch: &Value) -> Result<(), CliError> {
    let (namespace, name) = identity(object);
    let own = |o: &Value| {
        let mut fields = o.as_object().cloned().unwrap_or_default();
        fields.retain(|k, _| !matches!(k.as_str(), "metadata" | "status"));
        fields
    };
    let saved = unless_changed(async || {
        let now = session.get(kind, namespace, name).await?;
        if own(&now) != own(object) {
            let id = output::name_of(kind, object);
            return Err(Status::aborted(format!("{id} was modified during the edit; edit the latest version")).into());
        }
        let mut patch = patch.clone();
        patch["metadata"]["resourceVersion"] = now["metadata"]["resourceVersion"].clone();
        session.patch(kind, namespace, name, &patch, false).await
    });
    saved.await.map(|_| ())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn only_what_was_edited_is_sent() {
        let before = "a: 1\nmetadata:\n  c: x\n  d: y\nl:\n- 1\n- 2\n";
        for (edited, want) in [
            (before, Ok(None)),
            ("l: [1, 2]\nmetadata: {d: y, c: x}\na: 1\n", Ok(None)),
            ("", Ok(None)),
            ("a: 1\nmetadata: {c: z}\nl: [2]\n", Ok(Some(json!({"metadata": {"c": "z", "d": null}, "l": [2]})))),
        ] {
            assert_eq!(change(before, edited), want, "{edited}");
        }
        for broken in ["a: [", "a: 1\n", "metadata: x\n", "metadata: {}\n---\nmetadata: {}\n"] {
            assert!(change(before, broken).is_err(), "{broken}");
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
