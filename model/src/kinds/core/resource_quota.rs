//! ResourceQuota. An admission plugin enforces it, and a controller recomputes its usage.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::quota::{self, CLAIM_SCOPE, SCOPES};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::{IMMUTABLE, complain, one_of, quantities, shown};
use crate::warnings::unsupported;
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("REQUEST"), Column::new("LIMIT"), Column::new("AGE")];

impl Strategy for ResourceQuota {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["quota"],
        subresources: &[Subresource::Status],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    standard_methods!(prepare_create, copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let hard = Path::new("spec.hard");
        for name in quantities(spec.hard.as_ref(), &hard, out).into_keys() {
            complain(out, &hard.key(name), name, names::check_qualified_name(name));
            if !name.contains('/') && !quota::is_standard(name) {
                out.push(FieldError::invalid(&hard.key(name), name, "must be a standard resource for quota"));
            }
        }
        let scopes = [SCOPES, &[CLAIM_SCOPE]].concat();
        for scope in spec.scopes.iter().flatten() {
            one_of(out, &Path::new("spec.scopes"), Some(scope), &scopes);
        }
        let expressions = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
        for (i, expression) in expressions.enumerate() {
            let path = Path::new("spec.scopeSelector.matchExpressions").index(i);
            one_of(out, &path.child("scopeName"), Some(&expression.scope_name), &scopes);
            let operators: &[&str] = if matches!(expression.scope_name.as_str(), "PriorityClass" | CLAIM_SCOPE) {
                &["DoesNotExist", "Exists", "In", "NotIn"]
            } else {
                &["Exists"]
            };
            one_of(out, &path.child("operator"), Some(&expression.operator), operators);
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let [before, after] =
            [old, self].map(|quota| quota.spec.as_ref().and_then(|s| s.scopes.clone()).unwrap_or_default());
        if before != after {
            out.push(FieldError::invalid(&Path::new("spec.scopes"), shown(&after), IMMUTABLE));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let names = manifest["spec"]["hard"].as_object().into_iter().flat_map(|hard| hard.keys());
        out.extend(
            names
                .filter(|name| quota::counted_kind(name).is_none() && quota::counted_definition(name).is_none())
                .map(|name| unsupported(&format!("spec.hard[{name}]"))),
        );
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let status = self.status.clone().unwrap_or_default();
        let cell = |limits: bool| {
            let hard = status.hard.iter().flatten().filter(|(name, _)| name.starts_with("limits.") == limits);
            let used = |name: &String| status.used.as_ref().and_then(|used| used.get(name)).map_or("0", |used| &used.0);
            hard.map(|(name, hard)| format!("{name}: {}/{}", used(name), hard.0)).collect::<Vec<_>>().join(", ")
        };
        vec![table::name(&self.metadata), cell(false), cell(true), table::age_of(&self.metadata, now)]
    }
}
