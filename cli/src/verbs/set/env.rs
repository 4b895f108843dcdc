//! `set env`.

use serde_json::{Value, json};
use trellis_client::k8s_openapi::api::core::v1::EnvVar;

use super::{Common, containers};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Session, identity};
use crate::verbs::create::config_map::env_lines;
use crate::{manifest, output, target};

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…, then KEY=VALUE to set a variable or KEY- to remove one
    #[arg(value_name = "RESOURCE|CHANGE")]
    operands: Vec<String>,
    /// Containers to change; * is a wildcard
    #[arg(short, long, default_value = "*")]
    containers: String,
    /// A variable to set, or - to read KEY=VALUE lines from stdin (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Add a reference to each key of configmap/NAME or secret/NAME
    #[arg(long, value_name = "TYPE/NAME")]
    from: Option<String>,
    /// With --from: use only these keys
    #[arg(long, value_delimiter = ',', requires = "from")]
    keys: Vec<String>,
    /// Prefix for the names of the variables that are set
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Replace the values of existing variables
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    overwrite: bool,
    /// Print the variables instead of changing them
    #[arg(long, conflicts_with_all = ["env", "from", "output"])]
    list: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Default)]
struct Changes {
    /// EnvVar objects.
    set: Vec<Value>,
    remove: Vec<String>,
}

pub(crate) async fn run(mut session: Session, args: Args) -> Result<(), CliError> {
    let (resources, mut words) = Common::split(&args.operands);
    for word in &args.env {
        if word == "-" {
            let text = manifest::read_stdin()?.text;
            let lines = env_lines(&text).map_err(|why| CliError::Local(format!("standard input: {why}")))?;
            words.extend(lines.map(|(line, _)| line.trim_end().to_owned()));
        } else {
            words.push(word.clone());
        }
    }
    if args.list != (words.is_empty() && args.from.is_none()) {
        return Err(CliError::Usage("specify either --list or changes: KEY=VALUE, KEY- or --from".into()));
    }
    if args.list {
        let (objects, failures) = args.common.objects(&mut session, &resources).await?;
        for (kind, object) in objects {
            output::print(&output::escaped(&list(kind, object, &args.containers)))?;
        }
        return failures.end();
    }
    let mut changes = parse(&words, &args.prefix)?;
    if let Some(from) = &args.from {
        let (kind, name) = target::one(&session, from, Kind::POD).await?;
        if kind != Kind::CONFIG_MAP && kind != Kind::SECRET {
            return Err(CliError::Usage("--from must be configmap/NAME or secret/NAME".into()));
        }
        changes.set.extend(references(kind, &session.get(kind, &session.namespace, &name).await?, &args)?);
    }
    let change = |spec: &mut Value| {
        containers(spec, &args.containers)?.into_iter().try_for_each(|c| apply(c, &changes, args.overwrite))
    };
    args.common.update(session, &resources, "env updated", change).await
}

fn parse(words: &[String], prefix: &str) -> Result<Changes, CliError> {
    let mut changes = Changes::default();
    for word in words {
        match (word.split_once('='), word.strip_suffix('-')) {
            (Some((name, value)), _) if !name.is_empty() => {
                changes.set.push(json!({"name": format!("{prefix}{name}"), "value": value}));
            }
            (None, Some(name)) if !name.is_empty() => changes.remove.push(name.to_owned()),
            _ => return Err(CliError::Usage(format!("{word:?}: expected KEY=VALUE or KEY-"))),
        }
    }
    Ok(changes)
}

/// A variable for each chosen key of a ConfigMap or Secret. The key `db.host` becomes `DB_HOST`.
fn references(kind: Kind, source: &Value, args: &Args) -> Result<Vec<Value>, CliError> {
    let name = identity(source).1;
    if let Some(key) = args.keys.iter().find(|key| source["data"].get(key).is_none()) {
        return Err(CliError::Local(format!("{kind} {name:?} has no key {key:?}")));
    }
    let field = if kind == Kind::SECRET { "secretKeyRef" } else { "configMapKeyRef" };
    let variable = |key: &String| {
        let variable = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_uppercase();
        json!({"name": format!("{}{variable}", args.prefix), "valueFrom": {field: {"name": name, "key": key}}})
    };
    let keys = source["data"].as_object().into_iter().flat_map(|data| data.keys());
    Ok(keys.filter(|key| args.keys.is_empty() || args.keys.contains(key)).map(variable).collect())
}

fn apply(container: &mut Value, changes: &Changes, overwrite: bool) -> Result<(), String> {
    let mut env = container["env"].as_array().cloned().unwrap_or_default();
    env.retain(|v| !changes.remove.iter().any(|name| v["name"] == **name));
    for new in &changes.set {
        // With duplicate names the last one takes effect.
        match env.iter_mut().rev().find(|old| old["name"] == new["name"]) {
            Some(old) if old != new && !overwrite => {
                return Err(format!("{} already has a value, and --overwrite is false", new["name"]));
            }
            Some(old) => *old = new.clone(),
            None => env.push(new.clone()),
        }
    }
    if !env.is_empty() {
        container["env"] = Value::Array(env);
    } else if let Some(fields) = container.as_object_mut() {
        fields.shift_remove("env");
    }
    Ok(())
}

fn list(kind: Kind, mut object: Value, pattern: &str) -> String {
    let name = identity(&object).1.to_owned();
    let spec = kind.pod_spec_pointer().and_then(|at| object.pointer_mut(at));
    let mut out = String::new();
    for container in spec.and_then(|spec| containers(spec, pattern).ok()).unwrap_or_default() {
        out.push_str(&format!("# {kind} {name}, container {}\n", container["name"].as_str().unwrap_or_default()));
        let variables: Vec<EnvVar> = serde_json::from_value(container["env"].take()).unwrap_or_default();
        out.extend(variables.into_iter().map(describe));
    }
    out
}

fn describe(EnvVar { name, value, value_from }: EnvVar) -> String {
    let Some(from) = value_from else { return format!("{name}={}\n", value.unwrap_or_default()) };
    let sources = [
        from.config_map_key_ref.map(|of| format!("configmap {}, key {}", of.name, of.key)),
        from.secret_key_ref.map(|of| format!("secret {}, key {}", of.name, of.key)),
        from.field_ref.map(|of| format!("field path {}", of.field_path)),
        from.resource_field_ref.map(|of| format!("resource field {}", of.resource)),
        from.file_key_ref.map(|_| "fileKeyRef".to_owned()),
    ];
    format!("# {name} from {}\n", String::from_iter(sources.into_iter().flatten()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn variables_are_set_in_place_removed_and_listed() {
        let mut container = json!({"name": "c", "env": [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]});
        let mut changes = parse(&["C=x=y-".into(), "A=3".into(), "B-".into()], "").unwrap();
        let args = P::parse_from(["x", "--from=secret/db", "--prefix=DB_", "--keys=user.name"]).a;
        let secret = json!({"metadata": {"name": "db"}, "data": {"user.name": "", "other": ""}});
        changes.set.extend(references(Kind::SECRET, &secret, &args).unwrap());
        assert!(apply(&mut container, &changes, false).unwrap_err().contains("--overwrite"));
        apply(&mut container, &changes, true).unwrap();
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
        assert_eq!(
            list(crate::kinds::builtin::all().complete(Kind::POD), pod, "*"),
            "# Pod p, container c\nA=3\nC=x=y-\n# DB_USER_NAME from secret db, key user.name\n"
        );
        assert!(references(Kind::SECRET, &json!({}), &args).is_err());
        assert!(parse(&["=a".into()], "").is_err());
    }
}
