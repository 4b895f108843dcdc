//! Type-checks each generation of a ValidatingAdmissionPolicy, and writes the warnings to its status.

use k8s_openapi::api::admissionregistration::v1::{
    TypeChecking, ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec,
};
use trellis_apiserver::admission::type_warnings;
use trellis_apiserver::crd::is_established;

use crate::reconcile::{Cached as _, Context, Controller, CrdSummary, ObjectKey, Plan, Watch};

/// See the module.
#[derive(Debug)]
pub(crate) struct PolicyStatusController;

impl Controller for PolicyStatusController {
    fn name(&self) -> &'static str {
        "validatingadmissionpolicy-status-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<ValidatingAdmissionPolicy>(), Watch::observed::<CrdSummary>()]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(policy) = cx.cache.by_key::<ValidatingAdmissionPolicy>(key) else { return Plan::default() };
        let ValidatingAdmissionPolicy { metadata, spec: Some(spec), status } = &policy.object else {
            return Plan::default();
        };
        let mut status = status.clone().unwrap_or_default();
        if status.observed_generation >= metadata.generation {
            return Plan::default();
        }
        let definitions = cx.cache.all::<CrdSummary>().map(|crd| &crd.object);
        let named = definitions.filter(|crd| is_established(crd) && may_name(spec, crd));
        let decoded: Vec<_> = named.map(CrdSummary::to_object).collect();
        let warnings = type_warnings(spec, decoded.iter());
        status.observed_generation = metadata.generation;
        status.type_checking = Some(TypeChecking { expression_warnings: Some(warnings).filter(|all| !all.is_empty()) });
        Plan::new([policy.update(ValidatingAdmissionPolicy { status: Some(status), ..policy.object.clone() })])
    }
}

fn may_name(policy: &ValidatingAdmissionPolicySpec, crd: &CrdSummary) -> bool {
    let rules = policy.match_constraints.iter().flat_map(|constraints| constraints.resource_rules.iter().flatten());
    let mut resources = rules.flat_map(|rule| rule.resources.iter().flatten());
    let params = policy.param_kind.as_ref().and_then(|params| params.kind.as_ref());
    params == Some(&crd.spec.names.kind) || resources.any(|resource| *resource == crd.spec.names.plural)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::{Value, json};

    use super::*;
    use crate::simulation::Sim;

    fn policy(group: &str, resource: &str, validations: Value) -> Value {
        let rule = json!({"apiGroups": [group], "apiVersions": ["v1"], "resources": [resource], "operations": ["*"]});
        json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
            "metadata": {"name": resource},
            "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": validations}})
    }

    #[test]
    fn the_status_has_the_type_errors_of_the_current_generation() {
        for seed in 0..2 {
            let mut sim = Sim::with_nodes(1);
            let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
            let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
            sim.apply(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
                "metadata": {"name": "disks.example.com"},
                "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "disks", "kind": "Disk"},
                    "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}}));
            sim.converge();
            let correct = "object.spec.template.spec.containers.all(c, c.image != object.metadata.labels.x)";
            let confused = json!([{"expression": correct}, {"expression": "object.spec.replicas > '1'"}]);
            sim.apply(policy("apps", "deployments", confused));
            let disks = json!([{"expression": "object.spec.size > size(object.metadata.labels)",
                "messageExpression": "object.spec.typo"}]);
            sim.apply(policy("example.com", "disks", disks));
            sim.chaos(seed, 10, |_| ());
            sim.converge();

            let statuses = |sim: &Sim| -> Vec<Value> {
                sim.list::<ValidatingAdmissionPolicy>().into_iter().map(|policy| json!(policy.status)).collect()
            };
            for (status, (field, text)) in statuses(&sim).iter().zip([
                ("spec.validations[1].expression", "no matching overload for '_>_' applied to '(int, string)'"),
                ("spec.validations[0].messageExpression", "undefined field 'typo'"),
            ]) {
                let warnings = status["typeChecking"]["expressionWarnings"].as_array().unwrap();
                assert!(warnings.len() == 1 && warnings[0]["fieldRef"] == field, "{status}");
                assert!(warnings[0]["warning"].as_str().unwrap().contains(text), "{status}");
            }
            sim.update::<ValidatingAdmissionPolicy>("", "deployments", |policy| {
                policy.spec.as_mut().unwrap().validations.as_mut().unwrap().truncate(1);
            });
            sim.converge();
            assert_eq!(statuses(&sim)[0], json!({"observedGeneration": 2, "typeChecking": {}}));
        }
    }
}
