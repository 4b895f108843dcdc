//! Turns manifest files into objects with a kind and a namespace.
//!
//! Every non-empty document yields objects or an error; none is dropped.

pub mod program;
mod source;

use serde_json::{Value, json};
pub use source::{Input, Source, build_kustomization, read_file, read_stdin};
use trellis_model::resource::is_custom_group;
use trellis_model::yaml;

use crate::error::CliError;
pub use crate::kinds::builtin::Validate;
use crate::kinds::{Kind, Kinds, builtin};
use crate::session::{Session, identity};
pub use crate::yaml::{Budget, Exceeded};

/// One object of a manifest.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// The kind that `apiVersion` and `kind` name.
    pub kind: Kind,
    /// Has `metadata.namespace` if the kind is namespaced.
    pub object: Value,
    /// File and position, for messages.
    pub origin: String,
}

/// The result of reading manifests.
#[derive(Debug, Default)]
pub struct Loaded {
    /// The valid objects, in file order.
    pub manifests: Vec<Manifest>,
    /// One error for each document or list item that is not a valid object.
    pub unusable: Vec<CliError>,
}

/// Reads every object, in file order. An invalid document is reported in [`Loaded::unusable`]; an unreadable file
/// is an error. `verb` is the running command.
pub async fn load(verb: &str, source: &Source, session: &Session, validate: Validate) -> Result<Loaded, CliError> {
    let inputs = source.read(verb)?;
    let drops_nulls = matches!(verb, "apply" | "diff");
    let mut loader = Loader { kinds: session.kinds().await?, session, validate, drops_nulls, out: Loaded::default() };
    let mut budget = Budget::default();
    for input in inputs {
        loader.text(&input.origin, &input.text, &mut budget);
    }
    budget.check()?;
    let out = loader.out;
    // Piping an empty list into `delete` or `get` is fine.
    let writes = matches!(verb, "apply" | "create" | "replace");
    if writes && out.manifests.is_empty() && out.unusable.is_empty() {
        return Err(CliError::Local(format!("no objects passed to {verb}: {} contains none", source.names())));
    }
    Ok(out)
}

/// Groups objects by kind: Namespaces first, then what Pods depend on, then workloads. The sort is stable.
pub fn in_order(manifests: &mut [Manifest]) {
    let mut seen: Vec<Kind> = Vec::new();
    for m in manifests.iter() {
        if !seen.contains(&m.kind) {
            seen.push(m.kind);
        }
    }
    let rank = |kind: Kind| match kind.id() {
        ("", "Namespace") => 0,
        _ if !kind.namespaced() => 1,
        ("", "ConfigMap") => 2,
        ("", "Secret") => 3,
        ("", "Event") => 9,
        _ if kind.pod_spec_pointer().is_none() => 4,
        ("", "Pod") => 5,
        ("apps", "ReplicaSet") => 6,
        _ => 7,
    };
    manifests.sort_by_cached_key(|m| (rank(m.kind), seen.iter().position(|k| *k == m.kind)));
}

struct Loader<'a> {
    kinds: &'a Kinds,
    session: &'a Session,
    validate: Validate,
    /// The verb stores no field whose value is null, so such a field is never unknown.
    drops_nulls: bool,
    out: Loaded,
}

impl Loader<'_> {
    fn text(&mut self, file: &str, text: &str, budget: &mut Budget) {
        for (i, document) in budget.parse(file, text).into_iter().flatten().enumerate() {
            let origin = if i == 0 { file.to_owned() } else { format!("{file}, document {}", i + 1) };
            match document {
                Ok(document) => {
                    if budget.keep(&origin, &document.value).is_none() {
                        return;
                    }
                    if self.validate != Validate::Ignore {
                        document.duplicates.iter().for_each(|w| eprintln!("Warning: {origin}: {w}"));
                    }
                    self.value(document.value, origin);
                }
                Err(why) => self.refuse(&origin, &why.to_string()),
            }
        }
    }

    fn refuse(&mut self, origin: &str, why: &str) {
        self.out.unusable.push(CliError::Local(format!("{origin}: {why}")));
    }

    fn value(&mut self, mut value: Value, origin: String) {
        let (version, kind) = (text_of(&value, "apiVersion"), text_of(&value, "kind"));
        // A served kind is never a list, even if its name ends in "List".
        let item_kind = kind.strip_suffix("List").filter(|_| self.kinds.of_manifest(&version, &kind).is_none());
        let is_list = |item: &str| item.is_empty() || self.kinds.of_manifest(&version, item).is_some();
        let Some(item_kind) = item_kind.filter(|item| is_list(item)) else {
            return match self.object(value) {
                Ok((kind, object)) => self.out.manifests.push(Manifest { kind, object, origin }),
                Err(why) => self.refuse(&origin, &why),
            };
        };
        let fields = value.as_object().into_iter().flat_map(|m| m.keys());
        let unknown: Vec<String> = fields
            .filter(|k| !["apiVersion", "kind", "metadata", "items"].contains(&k.as_str()))
            .map(|k| format!("unknown field {k:?}"))
            .collect();
        let items = match value.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => items,
            _ => {
                let hint: String = unknown.iter().map(|u| format!("; {u}")).collect();
                return self.refuse(&origin, &format!("a {kind} needs an array named \"items\"{hint}"));
            }
        };
        if !unknown.is_empty() {
            // It may hold objects, so it is an error at every validation level.
            self.refuse(&origin, &format!("{kind}: {}", unknown.join(", ")));
        }
        for (i, mut item) in items.into_iter().enumerate() {
            if let Some(fields) = item.as_object_mut().filter(|_| !item_kind.is_empty()) {
                // The API omits the type of a typed list's items.
                fields.entry("apiVersion").or_insert_with(|| json!(version));
                fields.entry("kind").or_insert_with(|| json!(item_kind));
            }
            self.value(item, format!("{origin}, item {}", i + 1));
        }
    }

    fn object(&self, mut object: Value) -> Result<(Kind, Value), String> {
        trellis_model::AnyObject::convert(&mut object);
        let kind = kind_of(self.kinds, &object)?;
        let metadata = &object["metadata"];
        if !(metadata.is_object() || metadata.is_null()) {
            return Err(format!("{kind}: metadata must be a mapping"));
        }
        // `namespace: 2024` must not fall back on the default namespace.
        if let Some(field) = ["name", "namespace"].iter().find(|f| !(metadata[f].is_string() || metadata[f].is_null()))
        {
            return Err(format!("{kind}: metadata.{field} must be a string, not {}; quote it", metadata[field]));
        }
        if kind.namespaced() {
            let (own, asked) = (identity(&object).0, &self.session.namespace);
            if own.is_empty() {
                object["metadata"]["namespace"] = json!(asked);
            } else if self.session.namespace_given && own != asked {
                return Err(format!(
                    "the namespace from the provided object {own:?} does not match the namespace {asked:?}. You must pass '--namespace={own}' to perform this operation."
                ));
            }
        }
        let stored = self.drops_nulls.then(|| trellis_model::apply::without_nulls(&object));
        builtin::check(kind, stored.as_ref().unwrap_or(&object), self.validate)?;
        Ok((kind, object))
    }
}

fn text_of(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_default().to_owned()
}

fn kind_of(kinds: &Kinds, object: &Value) -> Result<Kind, String> {
    if !object.is_object() {
        let found = if object.is_array() { "a sequence" } else { "a scalar" };
        return Err(format!("expected an object with apiVersion, kind and metadata, found {found}"));
    }
    yaml::compose::reject(object).map_err(|error| error.to_string())?;
    let (version, kind) = (text_of(object, "apiVersion"), text_of(object, "kind"));
    kinds.of_manifest(&version, &kind).ok_or_else(|| {
        let why = match (version.as_str(), kind.as_str()) {
            ("", "") => "apiVersion and kind not set".to_owned(),
            ("", _) => "apiVersion not set".to_owned(),
            (_, "") => "kind not set".to_owned(),
            _ => {
                let group = version.split('/').next().unwrap_or_default();
                let hint = match (kinds.named(&kind), trellis_model::resource::missing_feature(group, &kind)) {
                    (_, Some(why)) => why.to_owned(),
                    (Ok(meant), _) => format!("did you mean kind: {meant} with apiVersion: {}?", meant.api_version()),
                    _ if is_custom_group(group) => {
                        "see `trellis api-resources`; a CustomResourceDefinition must be applied before its resources"
                            .to_owned()
                    }
                    _ => "see `trellis api-resources`".to_owned(),
                };
                format!("no matches for kind {kind:?} in version {version:?}: {hint}")
            }
        };
        match identity(object).1 {
            "" => why,
            name => format!("object {name:?}: {why}"),
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn read(text: &str) -> Loaded {
        let session = Session::without_context();
        let mut loader = Loader {
            kinds: builtin::all(),
            session: &session,
            validate: Validate::Strict,
            drops_nulls: true,
            out: Loaded::default(),
        };
        let mut budget = Budget::default();
        loader.text("f", text, &mut budget);
        loader.out.unusable.extend(budget.check().err());
        loader.out
    }

    fn names(manifests: &[Manifest]) -> Vec<&str> {
        manifests.iter().map(|m| identity(&m.object).1).collect()
    }

    #[test]
    fn lists_are_expanded() {
        let loaded = read(
            "{apiVersion: v1, kind: ConfigMapList, items: [{metadata: {name: a}}]}\n---\n\
             {apiVersion: v1, kind: List, items: []}\n---\n\
             {apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: SecretList, items: [{metadata: {name: b}}]}]}",
        );
        assert!(loaded.unusable.is_empty(), "{:?}", loaded.unusable);
        assert_eq!(names(&loaded.manifests), ["a", "b"]);
        assert_eq!((loaded.manifests[0].kind, loaded.manifests[1].kind), (Kind::CONFIG_MAP, Kind::SECRET));
        let item = "- {apiVersion: apps/v1, kind: Deployment, metadata: {name: a}}\n";
        assert_eq!(read(&format!("apiVersion: v1\nkind: List\nitems:\n{}", item.repeat(6000))).manifests.len(), 6000);
    }

    #[test]
    fn a_document_without_objects_is_an_error() {
        for (text, want) in [
            ("{apiVersion: v1, kind: List, item: [{}]}", "needs an array named \"items\"; unknown field \"item\""),
            ("{apiVersion: v1, kind: List, items: [], item: [{}]}", "List: unknown field \"item\""),
            ("{apiVersion: v1, kind: List, items: {a: b}}", "needs an array"),
            ("{apiVersion: v1, kind: List, items: ~}", "needs an array"),
            ("{apiVersion: v1, kind: List, items: [~]}", "f, item 1: expected an object"),
            ("{apiVersion: v1, kind: List, items: [{metadata: {name: a}}]}", "apiVersion and kind not set"),
            ("{apiVersion: x.io/v1, kind: AllowList, metadata: {name: a}}", "no matches for kind \"AllowList\""),
            ("{apiVersion: x.io/v1, kind: AllowList, items: []}", "no matches for kind \"AllowList\""),
            ("{apiVersion: v1, kind: Deployment}", "did you mean kind: Deployment with apiVersion: apps/v1?"),
            ("{apiVersion: v1, kind: pods}", "did you mean kind: Pod with apiVersion: v1?"),
            ("{apiVersion: v1, kind: Secret, metadata: {name: a, namespace: 2024}}", "must be a string, not 2024"),
            ("{apiVersion: v1, kind: Secret, metadata: [a]}", "metadata must be a mapping"),
            ("{kind: Pod}", "apiVersion not set"),
            ("services: {web: {image: a}}", "f: this is a Docker Compose file, not a Kubernetes manifest"),
            ("{version: '3', services: {web: {build: .}}}", "kompose convert"),
            (&"{},".repeat(3_500_000), "f: the input needs more than 1024 MiB of memory"),
            ("[a]", "found a sequence"),
            ("text", "found a scalar"),
        ] {
            let loaded = read(text);
            let errors: Vec<String> = loaded.unusable.iter().map(ToString::to_string).collect();
            assert!(loaded.manifests.is_empty() && errors.len() == 1 && errors[0].contains(want), "{want}: {errors:?}");
        }
    }

    #[test]
    fn apply_ignores_an_unknown_field_without_a_value() {
        let with =
            |value: &str| read(&format!("{{apiVersion: v1, kind: Secret, metadata: {{name: a}}, typo: {value}}}"));
        assert_eq!((with("null").manifests.len(), with("1").manifests.len()), (1, 0));
    }

    #[test]
    fn dependencies_are_written_first() {
        let documents = [
            ("apps/v1", "Deployment", "e"),
            ("v1", "Pod", "d"),
            ("v1", "ConfigMap", "b"),
            ("v1", "Namespace", "a"),
            ("v1", "ConfigMap", "c"),
        ];
        let text = documents.map(|(v, k, n)| format!("--- {{apiVersion: {v}, kind: {k}, metadata: {{name: {n}}}}}\n"));
        let mut manifests = read(&text.concat()).manifests;
        in_order(&mut manifests);
        assert_eq!(names(&manifests), ["a", "b", "c", "d", "e"]);
    }
}
