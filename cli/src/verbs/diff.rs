//! `diff`: what `apply` would change.

use std::path::Path;
use std::{env, fs};

use serde_json::{Value, json};
use trellis_client::{Patch, PatchParams};
use trellis_model::apply::LAST_APPLIED;

use super::Failures;
use super::write::{Action, gives_up};
use crate::error::{CliError, about};
use crate::kinds::Kind;
use crate::manifest::{self, Loaded, Source, Validate};
use crate::output::{self, Format};
use crate::platform;
use crate::session::{Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis diff -f web.yaml                       # exits with 1 if there are differences
  KUBECTL_EXTERNAL_DIFF='colordiff -u' trellis diff -f manifests/ -R";

/// The exit code of differences, as of diff(1).
const DIFFERENT: u8 = 1;
/// That of failures, so that nobody takes them for differences.
const FAILED: u8 = 2;

/// Arguments of `diff`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
}

/// Shows the difference of each object; goes on after an error, unless nobody answers.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    compared(session, args).await.map_err(|e| match e {
        CliError::Local(why) => {
            eprintln!("error: {why}");
            CliError::Exit(FAILED)
        }
        other => other,
    })
}

async fn compared(session: Session, args: Args) -> Result<(), CliError> {
    let Loaded { mut manifests, unusable } = manifest::load("apply", &args.source, &session, Validate::Warn).await?;
    session.conn()?;
    manifest::in_order(&mut manifests);
    let folder = tempfile::TempDir::with_prefix("trellis-diff-").map_err(CliError::local)?;
    let [live, merged] = ["LIVE", "MERGED"].map(|side| folder.path().join(side));
    for side in [&live, &merged] {
        platform::private_directory().create(side).map_err(about(side))?;
    }
    let mut failures = Failures::of(&unusable);
    for (i, m) in manifests.iter().enumerate() {
        let (namespace, name) = identity(&m.object);
        match versions(&session, m.kind, &m.object).await {
            Ok((now, then)) => {
                let file = format!("{}.{namespace}.{name}", m.kind.qualified_singular());
                let file = file.replace(platform::RESERVED_IN_NAMES, "_");
                let (now, then) = shown(m.kind, now, then);
                write(&live.join(&file), now)?;
                write(&merged.join(&file), Some(then))?;
            }
            Err(e) => {
                failures.add_of(&e, (manifests.len() > 1).then_some(m.origin.as_str()));
                if gives_up(&e, manifests.len() - i - 1) {
                    break;
                }
            }
        }
    }
    let differ = differ(&live, &merged)?;
    failures.end().map_err(|_| CliError::Exit(FAILED))?;
    if differ { Err(CliError::Exit(DIFFERENT)) } else { Ok(()) }
}

/// The object as it is, if it exists, and as `apply` would leave it.
async fn versions(session: &Session, kind: Kind, manifest: &Value) -> Result<(Option<Value>, Value), CliError> {
    let (namespace, name) = identity(manifest);
    let now = session.get_opt(kind, namespace, name).await?;
    let params = PatchParams::apply(Action::APPLY.manager).dry_run();
    let api = session.api(kind, namespace)?;
    let then = session.run_and_warn(api.patch(name, &params, &Patch::ClientSideApply(manifest))).await?;
    Ok((now, then.object))
}

fn write(path: &Path, object: Option<Value>) -> Result<(), CliError> {
    let Some(object) = object else { return Ok(()) };
    let text = output::whole(Format::Yaml, vec![object], true);
    fs::write(path, text).map_err(about(path))
}

/// Without what changes with every write, and Secrets' values masked. Pure.
fn shown(kind: Kind, mut now: Option<Value>, mut then: Value) -> (Option<Value>, Value) {
    if kind == Kind::SECRET {
        let before = now.as_ref().map(|o| o["data"].clone()).unwrap_or_default();
        let after = then["data"].clone();
        let mask = |object: &mut Value, other: &Value, side: &str| {
            for (key, value) in object["data"].as_object_mut().into_iter().flatten() {
                let changed = other.get(key).is_some_and(|o| o != value);
                *value = if changed { json!(format!("*** ({side})")) } else { json!("***") };
            }
        };
        mask(&mut then, &before, "after");
        if let Some(now) = &mut now {
            mask(now, &after, "before");
        }
    }
    for object in now.iter_mut().chain([&mut then]) {
        let Some(meta) = object["metadata"].as_object_mut() else { continue };
        meta.shift_remove("resourceVersion");
        if let Some(annotations) = meta.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.shift_remove(LAST_APPLIED);
            if annotations.is_empty() {
                meta.shift_remove("annotations");
            }
        }
    }
    if now.is_none()
        && let Some(meta) = then["metadata"].as_object_mut()
    {
        // Of an object that is not made.
        meta.shift_remove("uid");
        meta.shift_remove("creationTimestamp");
    }
    (now, then)
}

/// Whether diff(1), or what the caller has named instead, finds a difference; it prints it.
fn differ(live: &Path, merged: &Path) -> Result<bool, CliError> {
    let program = env::var("KUBECTL_EXTERNAL_DIFF").ok().filter(|p| !p.is_empty());
    let program = program.as_deref().unwrap_or(platform::DEFAULT_DIFF);
    run_diff(program, live, merged)
}

fn run_diff(program: &str, live: &Path, merged: &Path) -> Result<bool, CliError> {
    let mut command = platform::shell(program, &[live, merged]);
    let failure = match output::at_the_readers_pace(|| command.status()).map_err(CliError::local)?.code() {
        Some(code) if platform::is_missing_program(program, code) => "was not found",
        Some(0) => return Ok(false),
        Some(1) => return Ok(true),
        _ => "failed",
    };
    Err(CliError::Local(format!("{program:?} {failure}; set KUBECTL_EXTERNAL_DIFF to use another program")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn what_every_write_changes_is_left_out_and_secrets_are_masked() {
        let object = |version: &str, data: Value| {
            let annotations = json!({LAST_APPLIED: version});
            json!({"metadata": {"name": "a", "resourceVersion": version, "annotations": annotations}, "data": data})
        };
        let (now, then) = (object("1", json!({"a": "x"})), object("2", json!({"a": "x"})));
        let (now, then) = shown(Kind::CONFIG_MAP, Some(now), then);
        assert_eq!(now.unwrap(), then);
        let (now, then) =
            (object("1", json!({"a": "x", "b": "x"})), object("2", json!({"a": "x", "b": "y", "c": "z"})));
        let (now, then) = shown(Kind::SECRET, Some(now), then);
        assert_eq!(now.unwrap()["data"], json!({"a": "***", "b": "*** (before)"}));
        assert_eq!(then["data"], json!({"a": "***", "b": "*** (after)", "c": "***"}));
    }

    #[test]
    fn a_file_that_one_side_lacks_is_a_difference() {
        let folder = tempfile::tempdir().unwrap();
        let [one, two] = ["one", "two"].map(|side| folder.path().join(side));
        fs::create_dir(&one).unwrap();
        fs::create_dir(&two).unwrap();
        assert!(!differ(&one, &two).unwrap());
        fs::write(two.join("a"), "x\n").unwrap();
        assert!(differ(&one, &two).unwrap());
        let error = run_diff("no-such-diff -u", &one, &two).unwrap_err().to_string();
        assert!(error.contains("was not found"), "{error}");
    }
}
