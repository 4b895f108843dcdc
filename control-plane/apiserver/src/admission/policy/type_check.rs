//! Checks a validating policy against the schemas of the kinds that it names. The results are only warnings.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::{ExpressionWarning, ValidatingAdmissionPolicySpec};
use serde_json::{Value, json};
use trellis_model::Resource;

use super::compile::Spec;
use crate::cel::{CompileError, Shape, Type};
use crate::crd::CustomResourceDefinition;
use crate::pattern::Compiler;
use crate::schemas::{Definitions, OBJECT_META, builtin};

/// As in Kubernetes.
const MAX_KINDS: usize = 10;
const MAX_WARNINGS: usize = 100;

/// A served version of a kind.
struct Candidate<'d> {
    group: &'d str,
    version: &'d str,
    kind: &'d str,
    plural: &'d str,
    schema: Source<'d>,
}

enum Source<'d> {
    Builtin(Resource),
    Custom(&'d CustomResourceDefinition, usize),
}

impl Candidate<'_> {
    fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version).trim_start_matches('/').to_owned()
    }

    fn type_(&self) -> Type {
        let mut definitions = Definitions::default();
        let (schema, is_custom) = match self.schema {
            Source::Builtin(kind) => (builtin(kind).map(|name| definitions.add(name)), false),
            Source::Custom(crd, index) => {
                let mut schema = json!(crd.spec.versions[index].schema)["openAPIV3Schema"].take();
                schema["properties"]["metadata"] = definitions.add(OBJECT_META);
                (Some(schema), true)
            }
        };
        let definitions = Value::from(definitions.into_map());
        Shape::with_definitions(&schema.unwrap_or_default(), is_custom, &definitions).type_.clone()
    }
}

fn candidates<'d>(definitions: impl Iterator<Item = &'d CustomResourceDefinition>) -> Vec<Candidate<'d>> {
    let built_in = Resource::ALL.into_iter().map(|kind| Candidate {
        group: kind.group(),
        version: kind.version(),
        kind: kind.name(),
        plural: kind.plural(),
        schema: Source::Builtin(kind),
    });
    let custom = definitions.flat_map(|crd| {
        crd.spec.versions.iter().enumerate().filter(|(_, version)| version.served).map(move |(index, version)| {
            Candidate {
                group: &crd.spec.group,
                version: &version.name,
                kind: &crd.spec.names.kind,
                plural: &crd.spec.names.plural,
                schema: Source::Custom(crd, index),
            }
        })
    });
    built_in.chain(custom).collect()
}

/// The `typeChecking.expressionWarnings` of a policy. Rules with wildcards name no kind.
pub fn type_warnings<'d>(
    policy: &ValidatingAdmissionPolicySpec,
    definitions: impl Iterator<Item = &'d CustomResourceDefinition>,
) -> Vec<ExpressionWarning> {
    let candidates = candidates(definitions);
    let rules = policy.match_constraints.as_ref().and_then(|constraints| constraints.resource_rules.as_deref());
    let lists = |names: &Option<Vec<String>>, wanted: &str| names.iter().flatten().any(|name| name == wanted);
    let is_named = |c: &&Candidate<'_>| {
        let mut rules = rules.into_iter().flatten();
        rules.any(|r| {
            lists(&r.resources, c.plural) && lists(&r.api_groups, c.group) && lists(&r.api_versions, c.version)
        })
    };
    let params = policy.param_kind.as_ref().and_then(|params| {
        let is_it =
            |c: &&Candidate<'_>| params.kind.as_deref() == Some(c.kind) && params.api_version == Some(c.api_version());
        candidates.iter().find(is_it)
    });
    let params = params.map_or(Type::Dyn, Candidate::type_);

    // One compiler for all kinds limits the total work.
    let (spec, mut compiler) = (Spec::Validating(policy.clone()), Compiler::for_request());
    let (mut warnings, mut indexes) = (Vec::new(), BTreeMap::new());
    for candidate in candidates.iter().filter(is_named).take(MAX_KINDS) {
        let compiled = spec.compile(&candidate.type_(), &params, &mut compiler);
        let problems = compiled.problems(&spec).into_iter().filter(|p| !matches!(p.error, CompileError::TooLarge(_)));
        for problem in problems.take(MAX_WARNINGS) {
            let field_ref = problem.path.to_string();
            let index = *indexes.entry(field_ref.clone()).or_insert(warnings.len());
            if index == warnings.len() {
                warnings.push(ExpressionWarning { field_ref, warning: String::new() });
            }
            let Candidate { group, version, kind, .. } = candidate;
            warnings[index].warning += &format!("{group}/{version}, Kind={kind}: {}\n", problem.error);
        }
    }
    warnings
}
