//! Matches Nodes against `spec.nodeSelector` and node affinity, without allocating.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec};

/// The only key that `matchFields` supports.
pub const NAME_FIELD: &str = "metadata.name";

/// A Pod's `requiredDuringSchedulingIgnoredDuringExecution` node affinity.
pub fn required(spec: &PodSpec) -> Option<&NodeSelector> {
    spec.affinity.as_ref()?.node_affinity.as_ref()?.required_during_scheduling_ignored_during_execution.as_ref()
}

/// Whether the node satisfies both the Pod's `nodeSelector` and its required node affinity.
pub fn matches(spec: &PodSpec, name: &str, labels: &BTreeMap<String, String>) -> bool {
    spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && required(spec).is_none_or(|selector| selector_matches(selector, name, labels))
}

/// Whether any term matches. A selector without terms matches no node.
pub fn selector_matches(selector: &NodeSelector, name: &str, labels: &BTreeMap<String, String>) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, name, labels))
}

/// Whether all of a term's requirements hold. An empty term matches no node.
pub fn term_matches(term: &NodeSelectorTerm, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    !(expressions.is_empty() && fields.is_empty())
        && fields.iter().all(|r| r.key == NAME_FIELD && holds(r, Some(name)))
        && expressions.iter().all(|r| holds(r, labels.get(&r.key).map(String::as_str)))
}

fn holds(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = || value.is_some_and(|value| values.iter().any(|v| v == value));
    let numbers = || match values {
        [bound] => value?.parse::<i64>().ok().zip(bound.parse::<i64>().ok()),
        _ => None,
    };
    match requirement.operator.as_str() {
        "In" => listed(),
        "NotIn" => !listed(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers().is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers().is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::{Value, json};

    use super::*;

    fn admits(node_selector: Value, terms: Value) -> bool {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
        let spec = json!({"containers": [], "nodeSelector": node_selector, "affinity": {"nodeAffinity": required}});
        let labels = [("zone", "a"), ("cores", "8")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        matches(&serde_json::from_value(spec).unwrap(), "n1", &labels)
    }

    #[test]
    fn each_operator() {
        for (key, operator, values, want) in [
            ("zone", "In", json!(["a", "b"]), true),
            ("rack", "In", json!([""]), false),
            ("zone", "NotIn", json!(["a"]), false),
            ("rack", "NotIn", json!(["a"]), true),
            ("zone", "Exists", json!([]), true),
            ("zone", "DoesNotExist", json!([]), false),
            ("cores", "Gt", json!(["7"]), true),
            ("cores", "Gt", json!(["8"]), false),
            ("cores", "Lt", json!(["10"]), true),
            ("zone", "Lt", json!(["10"]), false),
            ("zone", "Like", json!(["a"]), false),
        ] {
            let terms = json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]);
            assert_eq!(admits(json!({}), terms), want, "{key} {operator} {values}");
        }
    }

    #[test]
    fn terms_are_alternatives_and_the_node_selector_always_applies() {
        let named = |name: &str| json!({"matchFields": [{"key": NAME_FIELD, "operator": "In", "values": [name]}]});
        assert!(admits(json!({"zone": "a"}), json!([named("n2"), named("n1")])));
        assert!(!admits(json!({"zone": "b"}), json!([named("n1")])));
        assert!(!admits(json!({}), json!([named("n2"), {}])));
        assert!(!admits(json!({}), json!([])));
        assert!(matches(&PodSpec::default(), "n1", &BTreeMap::new()));
    }
}
