//! The CEL rules in `x-kubernetes-validations`.
//!
//! Values and the Kubernetes function library come from `kube-cel`. Parsing and evaluation are done here, because that
//! crate's parser panics on some syntax errors, which would abort the member, and its interpreter has no cost limit.

mod eval;
mod lex;
mod library;
mod parse;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::sync::Arc;

use base64::Engine as _;
use eval::{Error, Evaluator};
use kube_cel::cel::Value as Cel;
use kube_cel::cel::objects::{Key, Map};
use parse::Program;
use serde_json::Value;
use trellis_model::field::{FieldError, Path};

use super::schema::{Schema, Type};

/// The cost limit for one evaluation of one rule, as in Kubernetes. A unit is roughly one operation.
const RULE_COST: u64 = 1_000_000;
/// The cost limit for all rules of one object, as in Kubernetes.
const OBJECT_COST: u64 = 10_000_000;
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
const REASONS: [&str; 4] = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// What the rules of one object may still cost. `None` once a limit was exceeded.
pub(super) struct Budget(Option<u64>);

impl Default for Budget {
    fn default() -> Self {
        Self(Some(OBJECT_COST))
    }
}

impl Budget {
    pub(super) fn is_exceeded(&self) -> bool {
        self.0.is_none()
    }

    fn spend(&mut self, cost: u64) {
        self.0 = self.0.and_then(|left| left.checked_sub(cost));
    }

    fn run(&mut self, program: &Program, variables: &[Cel]) -> Result<Cel, Error> {
        let limit = self.0.ok_or(Error::Cost)?.min(RULE_COST);
        let mut evaluator = Evaluator::new(variables.to_vec(), limit);
        let result = evaluator.eval(&program.root);
        self.spend(limit - evaluator.left());
        if matches!(result, Err(Error::Cost)) {
            self.0 = None;
        }
        result
    }
}

/// A compiled rule.
#[derive(Debug)]
pub(super) struct Rule {
    source: String,
    program: Program,
    message: Option<String>,
    message_program: Option<Program>,
    reason: &'static str,
    /// Appended to the path in errors, such as `.replicas`.
    field_path: String,
    optional_old_self: bool,
}

impl Rule {
    /// Compiles a rule for values of `schema`. `correlated`: such a value can have an old value.
    pub(super) fn compile(
        raw: &Value,
        schema: &Schema,
        correlated: bool,
        path: &Path,
        out: &mut Vec<FieldError>,
    ) -> Option<Self> {
        let text = |field: &str| raw[field].as_str().map(str::trim).filter(|text| !text.is_empty());
        let errors_before = out.len();
        let optional_old_self = raw["optionalOldSelf"] == true;
        let mut program = |field: &str| {
            let compiled = parse::parse(text(field)?).and_then(|program| {
                match program.field_paths.iter().find(|path| !schema.may_have(path)) {
                    Some(path) => Err(format!("undefined field '{}'", path.join("."))),
                    None if program.uses_old_self && !correlated => {
                        Err("oldSelf cannot be used inside a list whose x-kubernetes-list-type is not map".to_owned())
                    }
                    None => Ok(program),
                }
            });
            let error =
                |why| FieldError::invalid(&path.child(field), text(field), &format!("compilation failed: {why}"));
            compiled.map_err(|why| out.push(error(why))).ok()
        };
        let (program, message_program) = (program("rule"), program("messageExpression"));
        if text("rule").is_none() {
            out.push(FieldError::required(&path.child("rule"), "rule is not specified"));
        }
        if optional_old_self && program.as_ref().is_some_and(|program| !program.uses_old_self) {
            out.push(FieldError::invalid(
                &path.child("optionalOldSelf"),
                true,
                "may not be set if oldSelf is not used in rule",
            ));
        }
        if let Some(message) = text("message").filter(|message| message.contains('\n')) {
            out.push(FieldError::invalid(&path.child("message"), message, "must not contain line breaks"));
        }
        let written = text("reason").unwrap_or("FieldValueInvalid");
        let reason = REASONS.into_iter().find(|reason| *reason == written);
        if reason.is_none() {
            out.push(FieldError::not_supported(&path.child("reason"), written, &REASONS));
        }
        let field_path = text("fieldPath").unwrap_or_default();
        let plain: Vec<&str> = field_path.split('[').next().unwrap_or_default().split('.').collect();
        if !plain[0].is_empty() || !schema.may_have(&plain[1..]) {
            out.push(FieldError::invalid(&path.child("fieldPath"), field_path, "must be a valid path"));
        }
        let rule = Self {
            source: text("rule")?.to_owned(),
            program: program?,
            message: text("message").map(str::to_owned),
            message_program,
            reason: reason?,
            field_path: field_path.to_owned(),
            optional_old_self,
        };
        (out.len() == errors_before).then_some(rule)
    }

    fn failure(&self, variables: &[Cel], budget: &mut Budget) -> String {
        if let Some(Ok(Cel::String(text))) = self.message_program.as_ref().map(|program| budget.run(program, variables))
            && !text.trim().is_empty()
            && !text.contains('\n')
            && text.len() <= MAX_MESSAGE_BYTES
        {
            return text.trim().to_owned();
        }
        self.message.clone().unwrap_or_else(|| format!("failed rule: {}", self.source))
    }
}

/// Evaluates the rules of one schema node for a value and its old value.
pub(super) fn check(
    rules: &[Rule],
    schema: &Schema,
    (value, old): (&Value, Option<&Value>),
    at: &dyn Display,
    budget: &mut Budget,
    out: &mut Vec<FieldError>,
) {
    let changed = old != Some(value);
    let applies =
        |rule: &&Rule| if rule.program.uses_old_self { old.is_some() || rule.optional_old_self } else { changed };
    let rules: Vec<&Rule> = rules.iter().filter(applies).collect();
    if rules.is_empty() {
        return;
    }
    let this = convert(value, Some(schema), budget);
    let reads_old = |rule: &&Rule| rule.message_program.iter().chain([&rule.program]).any(|p| p.uses_old_self);
    let old = old.filter(|_| rules.iter().any(reads_old)).map(|old| convert(old, Some(schema), budget));
    let shown = || schema.type_name();
    for rule in rules {
        let old = if rule.optional_old_self { eval::optional(old.clone()) } else { old.clone().unwrap_or(Cel::Null) };
        let variables = [this.clone(), old];
        let why = match budget.run(&rule.program, &variables) {
            Ok(Cel::Bool(true)) => continue,
            Ok(Cel::Bool(false)) => {
                let path = Path::new(format!("{at}{}", rule.field_path).trim_start_matches('.'));
                let why = rule.failure(&variables, budget);
                out.push(match rule.reason {
                    "FieldValueDuplicate" => FieldError::duplicate(&path, shown()),
                    "FieldValueForbidden" => FieldError::forbidden(&path, &why),
                    "FieldValueRequired" => FieldError::required(&path, &why),
                    _ if value.is_array() || value.is_object() => FieldError::invalid(&path, shown(), &why),
                    _ => FieldError::invalid(&path, value.clone(), &why),
                });
                continue;
            }
            Ok(_) => "the result is not a bool".to_owned(),
            Err(Error::Failed(why)) => format!("{why:.300}"),
            Err(Error::Cost) => format!("cost limit exceeded ({RULE_COST} for a rule, {OBJECT_COST} for an object)"),
        };
        let why = format!("{why} evaluating rule: {}", rule.message.as_ref().unwrap_or(&rule.source));
        out.push(FieldError::invalid(&Path::new(&at.to_string()), shown(), &why));
        if budget.is_exceeded() {
            return;
        }
    }
}

/// The value with the CEL types that the schema implies.
fn convert(value: &Value, schema: Option<&Schema>, budget: &mut Budget) -> Cel {
    budget.spend(1);
    match value {
        Value::Null => Cel::Null,
        Value::Bool(value) => Cel::Bool(*value),
        Value::Number(number) => {
            match (schema.and_then(Schema::type_), number.as_i64(), number.as_f64().unwrap_or(0.0)) {
                (Some(Type::Number), _, double) => Cel::Float(double),
                (_, Some(integer), _) => Cel::Int(integer),
                (Some(Type::Integer), None, double) => Cel::Int(double as i64),
                (_, None, double) => Cel::Float(double),
            }
        }
        Value::String(text) => {
            let call = |function, text: &str| library::call(function, None, vec![text.into()]).ok();
            let typed = match schema.and_then(Schema::format) {
                Some("byte") => {
                    base64::engine::general_purpose::STANDARD.decode(text).ok().map(|b| Cel::Bytes(Arc::new(b)))
                }
                Some("date") => call("timestamp", &format!("{text}T00:00:00Z")),
                Some("date-time") => call("timestamp", text),
                Some("duration") => call("duration", text),
                _ => None,
            };
            typed.unwrap_or_else(|| text.as_str().into())
        }
        Value::Array(items) => Cel::List(Arc::new(
            items.iter().map(|item| convert(item, schema.and_then(Schema::items), budget)).collect(),
        )),
        Value::Object(fields) => {
            let entries = fields.iter().map(|(name, value)| {
                (Key::String(Arc::new(name.clone())), convert(value, schema.and_then(|s| s.field(name)), budget))
            });
            Cel::Map(Map { map: Arc::new(entries.collect()) })
        }
    }
}
