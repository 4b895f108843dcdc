//! Compiles the expressions of a policy.

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, MutatingAdmissionPolicySpec, ParamKind, ValidatingAdmissionPolicySpec, Variable,
};
use trellis_model::field::Path;
use trellis_model::{AnyObject, FieldError, Resource};

use crate::cel::admission::{Expression, environment};
use crate::cel::{CompileError, Environment, LazyVariable, MatchConditions, Type};
use crate::pattern::Compiler;

#[derive(Debug)]
pub(super) enum Spec {
    Mutating(MutatingAdmissionPolicySpec),
    Validating(ValidatingAdmissionPolicySpec),
}

/// The fields that both kinds of policy have.
pub(super) struct Common<'s> {
    pub match_constraints: Option<&'s MatchResources>,
    pub failure_policy: Option<&'s str>,
    pub param_kind: Option<&'s ParamKind>,
    variables: &'s [Variable],
    match_conditions: &'s [MatchCondition],
}

/// A policy has either mutations, or validations and audit annotations.
#[derive(Debug, Default)]
pub(super) struct Compiled {
    pub variables: Vec<LazyVariable>,
    pub conditions: MatchConditions,
    pub validations: Vec<Validation>,
    /// Each with its key.
    pub audit_annotations: Vec<(String, Expression)>,
    pub mutations: Vec<(PatchType, Expression)>,
}

#[derive(Debug)]
pub(super) struct Validation {
    pub expression: Expression,
    pub message_expression: Option<Expression>,
    pub message: Option<String>,
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum PatchType {
    ApplyConfiguration,
    JsonPatch,
}

/// An expression that does not compile.
pub(super) struct Problem<'c> {
    pub path: Path,
    pub source: &'c str,
    pub error: &'c CompileError,
}

fn non_empty(text: Option<&String>) -> Option<&str> {
    text.map(|text| text.trim()).filter(|text| !text.is_empty())
}

impl Spec {
    pub(super) fn kind(&self) -> Resource {
        match self {
            Self::Mutating(_) => Resource::MutatingAdmissionPolicy,
            Self::Validating(_) => Resource::ValidatingAdmissionPolicy,
        }
    }

    pub(super) fn of(object: &AnyObject) -> Option<Self> {
        match object {
            AnyObject::MutatingAdmissionPolicy(policy) => policy.spec.clone().map(Self::Mutating),
            AnyObject::ValidatingAdmissionPolicy(policy) => policy.spec.clone().map(Self::Validating),
            _ => None,
        }
    }

    pub(super) fn common(&self) -> Common<'_> {
        macro_rules! common {
            ($spec:ident) => {
                Common {
                    match_constraints: $spec.match_constraints.as_ref(),
                    failure_policy: $spec.failure_policy.as_deref(),
                    param_kind: $spec.param_kind.as_ref(),
                    variables: $spec.variables.as_deref().unwrap_or_default(),
                    match_conditions: $spec.match_conditions.as_deref().unwrap_or_default(),
                }
            };
        }
        match self {
            Self::Mutating(spec) => common!(spec),
            Self::Validating(spec) => common!(spec),
        }
    }

    pub(super) fn wants_reinvocation(&self) -> bool {
        matches!(self, Self::Mutating(spec) if spec.reinvocation_policy.as_deref() == Some("IfNeeded"))
    }

    /// Compiles it for objects and parameters of any type.
    pub(super) fn compile_untyped(&self, compiler: &mut Compiler) -> Compiled {
        self.compile(&Type::Dyn, &Type::Dyn, compiler)
    }

    pub(super) fn compile(&self, object: &Type, params: &Type, compiler: &mut Compiler) -> Compiled {
        let common = self.common();
        let mut environment = environment(object, common.param_kind.map(|_| params.clone()));
        if matches!(self, Self::Mutating(_)) {
            environment = environment.with_object_literals();
        }
        let variables = common.variables.iter().map(|v| environment.define(&v.name, &v.expression, compiler)).collect();
        let conditions = MatchConditions::compile_in(&environment, common.match_conditions, compiler);
        let mut compiled = Compiled { variables, conditions, ..Compiled::default() };
        match self {
            Self::Mutating(spec) => compiled.add_mutations(spec, &environment, compiler),
            Self::Validating(spec) => compiled.add_validations(spec, &environment, compiler),
        }
        compiled
    }
}

impl Compiled {
    fn add_mutations(
        &mut self,
        spec: &MutatingAdmissionPolicySpec,
        environment: &Environment,
        compiler: &mut Compiler,
    ) {
        for mutation in spec.mutations.iter().flatten() {
            let (patch_type, source, result) = match (&mutation.json_patch, &mutation.apply_configuration) {
                (Some(patch), _) => {
                    (PatchType::JsonPatch, patch.expression.as_deref(), Type::list(Type::named("JSONPatch")))
                }
                (None, config) => {
                    let source = config.as_ref().and_then(|config| config.expression.as_deref());
                    (PatchType::ApplyConfiguration, source, Type::named("Object"))
                }
            };
            self.mutations
                .push((patch_type, Expression::compile(source.unwrap_or_default(), &result, environment, compiler)));
        }
    }

    fn add_validations(
        &mut self,
        spec: &ValidatingAdmissionPolicySpec,
        environment: &Environment,
        compiler: &mut Compiler,
    ) {
        let mut compile = |source: &str, result: Type| Expression::compile(source, &result, environment, compiler);
        for validation in spec.validations.iter().flatten() {
            self.validations.push(Validation {
                expression: compile(&validation.expression, Type::Bool),
                message_expression: non_empty(validation.message_expression.as_ref()).map(|s| compile(s, Type::String)),
                message: non_empty(validation.message.as_ref()).map(str::to_owned),
                reason: validation.reason.clone(),
            });
        }
        for annotation in spec.audit_annotations.iter().flatten() {
            self.audit_annotations.push((annotation.key.clone(), compile(&annotation.value_expression, Type::String)));
        }
    }

    /// The expressions that do not compile, in the order of the spec's fields.
    pub(super) fn problems<'c>(&'c self, spec: &'c Spec) -> Vec<Problem<'c>> {
        let mut problems = Vec::new();
        let mut add = |list: &str, index: usize, field: &str, source: &'c str, error: Option<&'c CompileError>| {
            let path = || Path::new("spec").child(list).index(index).child(field);
            problems.extend(error.map(|error| Problem { path: path(), source, error }));
        };
        for (i, (variable, written)) in self.variables.iter().zip(spec.common().variables).enumerate() {
            add("variables", i, "expression", &written.expression, variable.program.as_ref().err());
        }
        let mut check = |list, index, field, expression: &'c Expression| {
            add(list, index, field, &expression.source, expression.program.as_ref().err());
        };
        for (i, condition) in self.conditions.0.iter().enumerate() {
            check("matchConditions", i, "expression", condition);
        }
        for (i, validation) in self.validations.iter().enumerate() {
            check("validations", i, "expression", &validation.expression);
            if let Some(message) = &validation.message_expression {
                check("validations", i, "messageExpression", message);
            }
        }
        for (i, (_, value)) in self.audit_annotations.iter().enumerate() {
            check("auditAnnotations", i, "valueExpression", value);
        }
        for (i, (patch_type, expression)) in self.mutations.iter().enumerate() {
            let field = match patch_type {
                PatchType::ApplyConfiguration => "applyConfiguration.expression",
                PatchType::JsonPatch => "jsonPatch.expression",
            };
            check("mutations", i, field, expression);
        }
        problems
    }
}

/// The errors in the expressions of a policy that is being written. Other objects have none.
pub(in crate::admission) fn compile_errors(object: &AnyObject) -> Vec<FieldError> {
    let Some(spec) = Spec::of(object) else { return Vec::new() };
    let compiled = spec.compile_untyped(&mut Compiler::for_request());
    let problems = compiled.problems(&spec).into_iter();
    problems.map(|problem| FieldError::invalid(&problem.path, problem.source, &problem.error.to_string())).collect()
}
