//! A container's own `restartPolicy` and `restartPolicyRules`, which override the Pod's policy.

use k8s_openapi::api::core::v1::Container;

use crate::field::{FieldError, Path};
use crate::validate::common::at_most;
use crate::validate::one_of;

const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

/// What a matching rule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Restarts the container that exited.
    Restart,
    /// Stops every container, and starts again with the first init container.
    RestartAllContainers,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    action: Action,
    codes: Vec<i32>,
    negated: bool,
}

/// The restart rules of one container, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(Vec<Rule>);

impl Rules {
    /// Skips invalid rules, which earlier releases stored.
    pub fn of(container: &Container) -> Self {
        if container.restart_policy.is_none() {
            return Self::default();
        }
        let valid = container.restart_policy_rules.iter().flatten().filter_map(|rule| {
            let action = match rule.action.as_str() {
                "Restart" => Action::Restart,
                "RestartAllContainers" => Action::RestartAllContainers,
                _ => return None,
            };
            let exit_codes = rule.exit_codes.as_ref()?;
            let negated = match exit_codes.operator.as_str() {
                "In" => false,
                "NotIn" => true,
                _ => return None,
            };
            Some(Rule { action, codes: exit_codes.values.clone().unwrap_or_default(), negated })
        });
        Self(valid.collect())
    }

    /// The action of the first rule that matches. Without one, the container's policy decides.
    pub fn action_for(&self, exit_code: i32) -> Option<Action> {
        self.0.iter().find(|rule| rule.codes.contains(&exit_code) != rule.negated).map(|rule| rule.action)
    }

    /// Whether any rule has this action.
    pub fn contains(&self, action: Action) -> bool {
        self.0.iter().any(|rule| rule.action == action)
    }
}

pub(crate) fn validate(container: &Container, path: &Path, out: &mut Vec<FieldError>) {
    let rules = container.restart_policy_rules.as_deref().unwrap_or_default();
    if rules.is_empty() {
        return;
    }
    if container.restart_policy.is_none() {
        let why = "must specify restartPolicy when restart rules are used";
        out.push(FieldError::required(&path.child("restartPolicy"), why));
    }
    let path = path.child("restartPolicyRules");
    at_most(out, &path, rules.len(), MAX_RULES);
    for (i, rule) in rules.iter().enumerate() {
        one_of(out, &path.index(i).child("action"), Some(&rule.action), &["Restart", "RestartAllContainers"]);
        let path = path.index(i).child("exitCodes");
        let Some(exit_codes) = &rule.exit_codes else {
            out.push(FieldError::required(&path, "must be specified"));
            continue;
        };
        one_of(out, &path.child("operator"), Some(&exit_codes.operator), &["In", "NotIn"]);
        let count = exit_codes.values.as_ref().map_or(0, Vec::len);
        at_most(out, &path.child("values"), count, MAX_EXIT_CODES);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn rule(action: &str, operator: &str, values: &[i32]) -> Value {
        json!({"action": action, "exitCodes": {"operator": operator, "values": values}})
    }

    fn container(policy: Option<&str>, rules: &[Value]) -> Container {
        serde_json::from_value(json!({"name": "c", "restartPolicy": policy, "restartPolicyRules": rules})).unwrap()
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let list = [rule("Restart", "In", &[1]), rule("RestartAllContainers", "NotIn", &[0])];
        let rules = Rules::of(&container(Some("Never"), &list));
        let actions = [0, 1, 2].map(|code| rules.action_for(code));
        assert_eq!(actions, [None, Some(Action::Restart), Some(Action::RestartAllContainers)]);
        assert_eq!(Rules::of(&container(None, &list)), Rules::default());
    }

    #[test]
    fn invalid_rules_are_named() {
        let (valid, never) = (rule("Restart", "In", &[1; MAX_EXIT_CODES]), Some("Never"));
        for (policy, rules, expected) in [
            (never, vec![valid.clone(); MAX_RULES], ""),
            (never, vec![valid.clone(); MAX_RULES + 1], "c.restartPolicyRules"),
            (None, vec![valid], "c.restartPolicy"),
            (never, vec![rule("Stop", "In", &[1])], "c.restartPolicyRules[0].action"),
            (never, vec![json!({"action": "Restart"})], "c.restartPolicyRules[0].exitCodes"),
            (never, vec![rule("Restart", "in", &[1])], "c.restartPolicyRules[0].exitCodes.operator"),
            (never, vec![rule("Restart", "In", &[1; MAX_EXIT_CODES + 1])], "c.restartPolicyRules[0].exitCodes.values"),
        ] {
            let mut problems = Vec::new();
            validate(&container(policy, &rules), &Path::new("c"), &mut problems);
            assert_eq!(problems.into_iter().map(|problem| problem.field).collect::<String>(), expected);
        }
    }
}
