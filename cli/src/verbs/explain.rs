//! `explain`: the documentation of a kind or one of its fields.

use std::fmt::Write as _;

use serde_json::Value;

use crate::error::CliError;
use crate::kinds::{Kind, Kinds};
use crate::output;
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis explain pods
  trellis explain deploy.spec.strategy
  trellis explain pod.spec.containers.livenessProbe --recursive";

/// Columns of a description, including its indentation.
const WIDTH: usize = 80;

/// Arguments of `explain`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// A resource type, optionally followed by a field path
    #[arg(value_name = "TYPE[.FIELD…]")]
    path: String,
    /// List the names of all nested fields, without descriptions
    #[arg(long)]
    recursive: bool,
    /// Explain this version instead of the preferred one
    #[arg(long, value_name = "GROUP/VERSION")]
    api_version: Option<String>,
}

/// Prints the documentation.
pub(crate) async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let (kind, fields) = split(session.kinds().await?, &args.path)?;
    let api_version = args.api_version.clone().unwrap_or_else(|| kind.api_version());
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let (name, schemas) = session.schema(group, version, kind.name()).await?;
    let body = Schemas(&schemas).explain(&schemas[name], &fields, args.recursive).map_err(CliError::Local)?;
    let group = if group.is_empty() { String::new() } else { format!("GROUP:      {group}\n") };
    // A CustomResourceDefinition's author wrote the descriptions.
    output::print(&output::escaped(&format!("{group}KIND:       {kind}\nVERSION:    {version}\n\n{body}")))
}

/// The kind and the field path. Both a group and a path are separated by dots, so the longest type wins.
fn split<'a>(kinds: &Kinds, path: &'a str) -> Result<(Kind, Vec<&'a str>), CliError> {
    let words: Vec<&str> = path.trim_end_matches('.').split('.').collect();
    let qualified = (2..=words.len()).rev().find_map(|n| Some((kinds.named(&words[..n].join(".")).ok()?, n)));
    let (kind, n) = qualified.map_or_else(|| kinds.named(words[0]).map(|kind| (kind, 1)), Ok)?;
    Ok((kind, words[n..].to_vec()))
}

/// OpenAPI schemas by name.
#[derive(Clone, Copy)]
struct Schemas<'a>(&'a Value);

/// The name of the schema that this one refers to.
fn reference(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str().or_else(|| schema["allOf"][0]["$ref"].as_str())?.rsplit('/').next()
}

/// The schema of the items of a list or the values of a map.
fn element(schema: &Value) -> Option<&Value> {
    [&schema["items"], &schema["additionalProperties"]].into_iter().find(|element| element.is_object())
}

fn type_name(schema: &Value) -> String {
    match (reference(schema), element(schema), schema["type"].as_str()) {
        (Some(name), ..) => name.rsplit('.').next().unwrap_or(name).to_owned(),
        (_, Some(element), Some("array")) => format!("[]{}", type_name(element)),
        (_, Some(element), _) => format!("map[string]{}", type_name(element)),
        _ if schema["x-kubernetes-int-or-string"] == true => "IntOrString".to_owned(),
        (.., None | Some("object")) => "Object".to_owned(),
        (.., Some(scalar)) => scalar.to_owned(),
    }
}

impl<'a> Schemas<'a> {
    /// The schema behind references, lists and maps.
    fn resolve(self, mut schema: &'a Value) -> &'a Value {
        while let Some(element) = element(schema) {
            schema = element;
        }
        reference(schema).map_or(schema, |name| &self.0[name])
    }

    fn explain(self, root: &'a Value, path: &[&str], recursive: bool) -> Result<String, String> {
        let mut field = root;
        for name in path {
            let fields = &self.resolve(field)["properties"];
            field = fields.get(name).ok_or_else(|| {
                let names: Vec<&str> = fields.as_object().into_iter().flatten().map(|(name, _)| &**name).collect();
                let choices = if names.is_empty() {
                    "its parent has no fields".to_owned()
                } else {
                    format!("choose from: {}", names.join(", "))
                };
                format!("field {name:?} does not exist; {choices}")
            })?;
        }
        let mut out = path.last().map(|name| format!("FIELD: {name} <{}>\n\n", type_name(field))).unwrap_or_default();
        out.push_str("DESCRIPTION:\n");
        let of_type = self.resolve(field);
        let described = if std::ptr::eq(field, of_type) { vec![field] } else { vec![field, of_type] };
        let texts: Vec<String> = described.into_iter().map(describe).filter(|text| !text.is_empty()).collect();
        out.push_str(&if texts.is_empty() { "    <empty>\n".to_owned() } else { texts.join("\n") });
        if of_type["properties"].is_object() {
            out.push_str("\nFIELDS:\n");
            self.list_fields(of_type, recursive, &mut Vec::new(), &mut out);
        }
        Ok(out)
    }

    /// `parents` ends the recursion in types that contain themselves.
    fn list_fields(self, schema: &'a Value, recursive: bool, parents: &mut Vec<&'a Value>, out: &mut String) {
        if parents.iter().any(|parent| std::ptr::eq(*parent, schema)) {
            return;
        }
        parents.push(schema);
        let mut fields: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
        fields.sort_by_key(|(name, _)| *name);
        for (name, field) in fields {
            let required = schema["required"].as_array().is_some_and(|all| all.iter().any(|r| r == name));
            let (indent, required) = ("  ".repeat(parents.len()), if required { " -required-" } else { "" });
            // Writing to a String cannot fail.
            let _ = writeln!(out, "{indent}{name}\t<{}>{required}", type_name(field));
            if recursive {
                self.list_fields(self.resolve(field), true, parents, out);
            } else {
                let _ = writeln!(out, "{}", describe(field));
            }
        }
        parents.pop();
    }
}

/// A schema's description, allowed values and default, wrapped and indented.
fn describe(schema: &Value) -> String {
    let mut lines: Vec<String> =
        schema["description"].as_str().unwrap_or_default().lines().map(str::to_owned).collect();
    if let Some(values) = schema["enum"].as_array() {
        lines.push(format!("Possible values: {}", values.iter().map(Value::to_string).collect::<Vec<_>>().join(", ")));
    }
    lines.extend(schema.get("default").map(|default| format!("Default: {default}")));
    let mut out = String::new();
    for line in lines {
        let mut column = 0;
        for word in line.split_whitespace() {
            let length = word.chars().count();
            let separator = match column {
                0 => "    ",
                _ if column + 1 + length > WIDTH => "\n    ",
                _ => " ",
            };
            column = if separator == " " { column + 1 } else { 4 } + length;
            out.extend([separator, word]);
        }
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::json;

    use super::*;

    #[test]
    fn the_type_may_have_a_group() {
        let kinds = crate::kinds::builtin::all();
        for path in ["deploy.spec.replicas", "deployments.apps.spec.replicas", "deployments.v1.apps.spec.replicas."] {
            assert_eq!(split(kinds, path).unwrap(), (Kind::DEPLOYMENT, vec!["spec", "replicas"]));
        }
        assert!(split(kinds, "nothing.spec").is_err());
    }

    #[test]
    fn fields_are_found_through_references_and_lists() {
        let node = json!({"$ref": "#/components/schemas/a.Node"});
        let schemas = json!({"a.Node": {"description": "A node.", "required": ["color"], "properties": {
            "color": {"type": "string", "description": "word ".repeat(16), "enum": ["red"]},
            "children": {"type": "array", "items": node, "description": "Its children."}}}});
        let explain = |path: &[&str], recursive| Schemas(&schemas).explain(&schemas["a.Node"], path, recursive);
        assert_eq!(
            explain(&["children"], true).unwrap(),
            "FIELD: children <[]Node>\n\nDESCRIPTION:\n    Its children.\n\n    A node.\n\n\
             FIELDS:\n  children\t<[]Node>\n  color\t<string> -required-\n"
        );
        assert!(
            explain(&["children", "color"], false).unwrap().ends_with("word\n    word\n    Possible values: \"red\"\n")
        );
        assert_eq!(
            explain(&["size"], false).unwrap_err(),
            "field \"size\" does not exist; choose from: color, children"
        );
    }
}
