//! Whether two specs say the same, however they are written: what Kubernetes' types cannot tell apart is no change.

use serde::Serialize;
use serde_json::{Map, Value};

use crate::Quantity;

/// Flags whose `false` says as much as nothing. Of others nothing may mean true.
const FLAGS: [&str; 7] = ["hostNetwork", "hostPID", "hostIPC", "stdin", "stdinOnce", "tty", "readOnly"];
/// Numbers whose 0 says as much as nothing.
const NUMBERS: [&str; 2] = ["initialDelaySeconds", "hostPort"];
/// Maps of quantities.
pub(crate) const AMOUNTS: [&str; 3] = ["limits", "requests", "overhead"];
/// Quantities on their own. No divisor is one of 0.
const AMOUNT: [&str; 2] = ["sizeLimit", DIVISOR];
const DIVISOR: &str = "divisor";
/// Maps of texts, of which an empty one is as good as any other.
const TEXTS: [&str; 4] = ["labels", "annotations", "matchLabels", "nodeSelector"];
/// Fields for which `{}` differs from absent. An empty selector matches everything, an absent one nothing.
const PRESENT: [&str; 5] = ["emptyDir", "labelSelector", "namespaceSelector", "podSelector", "selector"];

/// Equal, or different only in what is written out: zero values, empty lists, `1000m` for `1`. O(size) where they differ.
pub fn semantically_equal<T: Serialize + PartialEq>(a: &T, b: &T) -> bool {
    let plain = |spec: &T| {
        // Types of the API always serialise.
        let mut value = serde_json::to_value(spec).unwrap_or_default();
        reduce(&mut value);
        value
    };
    a == b || plain(a) == plain(b)
}

fn reduce(value: &mut Value) {
    match value {
        Value::Object(map) => *map = std::mem::take(map).into_iter().filter_map(|(k, v)| entry(k, v)).collect(),
        Value::Array(items) => items.iter_mut().for_each(reduce),
        _ => {}
    }
}

fn entry(key: String, mut value: Value) -> Option<(String, Value)> {
    match &mut value {
        Value::Object(amounts) if AMOUNTS.contains(&key.as_str()) => amounts.values_mut().for_each(count),
        Value::Object(_) if TEXTS.contains(&key.as_str()) => {}
        Value::String(_) if AMOUNT.contains(&key.as_str()) => count(&mut value),
        other => reduce(other),
    }
    let silent = match &value {
        Value::Null => true,
        Value::Bool(set) => !set && FLAGS.contains(&key.as_str()),
        Value::String(text) => text.is_empty() || text == "0" && key == DIVISOR,
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => Map::is_empty(map) && !PRESENT.contains(&key.as_str()),
        Value::Number(number) => number.as_i64() == Some(0) && NUMBERS.contains(&key.as_str()),
    };
    (!silent).then_some((key, value))
}

/// The amount whatever its suffix, as precisely as the canonical form has it.
fn count(amount: &mut Value) {
    if let Some(parsed) = amount.as_str().and_then(|text| Quantity::parse(text).ok()) {
        *amount = Value::String(parsed.rounded_to_milli().nano().to_string());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use k8s_openapi::api::core::v1::PodSpec;
    use serde_json::json;

    use super::*;

    fn spec(more: Value, container: Value) -> PodSpec {
        let mut spec = json!({"containers": [{"name": "a", "image": "i"}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        spec["containers"][0].as_object_mut().unwrap().extend(container.as_object().unwrap().clone());
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn what_is_only_written_out_is_no_difference() {
        for (more, container) in [
            (json!({"hostNetwork": false, "nodeSelector": {}, "volumes": []}), json!({"tty": false, "args": []})),
            (json!({"hostname": ""}), json!({"env": [{"name": "A", "value": ""}]})),
        ] {
            let env = container.get("env").map_or(json!({}), |_| json!({"env": [{"name": "A"}]}));
            assert!(
                semantically_equal(&spec(more.clone(), container.clone()), &spec(json!({}), env)),
                "{more} {container}"
            );
        }
        let cpu = |text: &str| spec(json!({}), json!({"resources": {"limits": {"cpu": text, "memory": "1Gi"}}}));
        assert!(semantically_equal(&cpu("1000m"), &cpu("1")));
        assert!(!semantically_equal(&cpu("1000m"), &cpu("2")));
    }

    #[test]
    fn zeros_and_suffixes_are_no_difference_where_they_say_nothing() {
        let memory = |text: &str| json!({"resources": {"limits": {"memory": text}}});
        let probe = |more: Value| json!({"livenessProbe": more});
        let port = |more: Value| json!({"ports": [more]});
        let part = |divisor: Value| {
            let of = json!({"resource": "limits.memory", "divisor": divisor});
            json!({"env": [{"name": "A", "valueFrom": {"resourceFieldRef": of}}]})
        };
        for (a, b, same) in [
            (memory("1073741824"), memory("1Gi"), true),
            (memory("1e3"), memory("1k"), true),
            (memory("1G"), memory("1Gi"), false),
            (memory("0"), json!({}), false),
            (probe(json!({"initialDelaySeconds": 0, "periodSeconds": 1})), probe(json!({"periodSeconds": 1})), true),
            (probe(json!({"initialDelaySeconds": 1, "periodSeconds": 1})), probe(json!({"periodSeconds": 1})), false),
            (port(json!({"containerPort": 1, "hostPort": 0})), port(json!({"containerPort": 1})), true),
            (port(json!({"containerPort": 1, "hostPort": 1})), port(json!({"containerPort": 1})), false),
            (part(json!("0")), part(json!(null)), true),
            (part(json!("1Ki")), part(json!("1024")), true),
            (part(json!("1")), part(json!("1Ki")), false),
        ] {
            assert_eq!(semantically_equal(&spec(json!({}), a.clone()), &spec(json!({}), b.clone())), same, "{a} {b}");
        }
    }

    #[test]
    fn an_empty_selector_differs_from_an_absent_one() {
        for selector in ["labelSelector", "namespaceSelector"] {
            assert!(
                !semantically_equal(&json!({"topologyKey": "k", selector: {}}), &json!({"topologyKey": "k"})),
                "{selector}"
            );
        }
    }

    #[test]
    fn what_means_something_is_one() {
        for more in [
            json!({"hostNetwork": true}),
            json!({"enableServiceLinks": false}),
            json!({"nodeSelector": {"a": ""}}),
            json!({"terminationGracePeriodSeconds": 0}),
            json!({"volumes": [{"name": "v", "emptyDir": {}}]}),
        ] {
            assert!(!semantically_equal(&spec(more.clone(), json!({})), &spec(json!({}), json!({}))), "{more}");
        }
        let volume = |source: Value| spec(json!({"volumes": [{"name": "v", "emptyDir": source}]}), json!({}));
        assert!(semantically_equal(&volume(json!({})), &volume(json!({"medium": ""}))));
        assert!(!semantically_equal(&volume(json!({})), &volume(json!({"medium": "Memory"}))));
    }
}
