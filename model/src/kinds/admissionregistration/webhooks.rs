//! MutatingWebhookConfiguration and ValidatingWebhookConfiguration.

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};

use super::{FAILURE_POLICIES, REINVOCATION_POLICIES, matching};
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy};
use crate::validate::common::{each, required_name, required_one_of, unique, within};
use crate::validate::webhook::{client_config, review_versions};
use crate::validate::{meta, one_of};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("WEBHOOKS"), Column::new("AGE")];

/// The two kinds have different types with the same fields, except for the mutating one's reinvocation policy.
macro_rules! strategy {
    ($kind:ident $(, $reinvocation:ident)?) => {
        impl Strategy for $kind {
            const INFO: ResourceInfo = super::info(COLUMNS);

            fn set_defaults(&mut self) {
                for hook in self.webhooks.iter_mut().flatten() {
                    hook.failure_policy.get_or_insert_with(|| "Fail".to_owned());
                    hook.match_policy.get_or_insert_with(|| "Equivalent".to_owned());
                    hook.namespace_selector.get_or_insert_default();
                    hook.object_selector.get_or_insert_default();
                    hook.timeout_seconds.get_or_insert(10);
                    $(hook.$reinvocation.get_or_insert_with(|| "Never".to_owned());)?
                    for rule in hook.rules.iter_mut().flatten() {
                        rule.scope.get_or_insert_with(|| "*".to_owned());
                    }
                    if let Some(service) = &mut hook.client_config.service {
                        service.port.get_or_insert(443);
                    }
                }
            }

            fn spec_changed(&self, old: &Self) -> bool {
                self.webhooks != old.webhooks
            }

            fn validate(&self, out: &mut Vec<FieldError>) {
                let list = Path::new("webhooks");
                for (hook, path) in each(&self.webhooks, &list) {
                    required_name(out, &path.child("name"), &hook.name, check_name);
                    for (rule, path) in each(&hook.rules, &path.child("rules")) {
                        matching::rule(rule, &path, out);
                    }
                    one_of(out, &path.child("failurePolicy"), hook.failure_policy.as_deref(), FAILURE_POLICIES);
                    one_of(out, &path.child("matchPolicy"), hook.match_policy.as_deref(), matching::MATCH_POLICIES);
                    required_one_of(out, &path.child("sideEffects"), &hook.side_effects, &["None", "NoneOnDryRun"]);
                    timeout(hook.timeout_seconds, &path.child("timeoutSeconds"), out);
                    meta::optional_selector(&hook.namespace_selector, &path.child("namespaceSelector"), out);
                    meta::optional_selector(&hook.object_selector, &path.child("objectSelector"), out);
                    $(
                        let policy = hook.$reinvocation.as_deref();
                        one_of(out, &path.child("reinvocationPolicy"), policy, REINVOCATION_POLICIES);
                    )?
                    client_config(&hook.client_config, &path.child("clientConfig"), out);
                    matching::conditions(&hook.match_conditions, &path, out);
                    review_versions(&hook.admission_review_versions, &path.child("admissionReviewVersions"), out);
                }
                unique(out, &list, "name", self.webhooks.iter().flatten().map(|hook| &hook.name));
            }

            fn row(&self, now: Timestamp) -> Vec<String> {
                let count = self.webhooks.iter().flatten().count();
                vec![table::name(&self.metadata), count.to_string(), table::age_of(&self.metadata, now)]
            }
        }
    };
}

strategy!(MutatingWebhookConfiguration, reinvocation_policy);
strategy!(ValidatingWebhookConfiguration);

fn check_name(name: &str) -> Vec<String> {
    let mut problems = names::check_dns1123_subdomain(name);
    if problems.is_empty() && name.split('.').count() < 3 {
        problems.push("should be a domain with at least three segments separated by dots".to_owned());
    }
    problems
}

fn timeout(seconds: Option<i32>, path: &Path, out: &mut Vec<FieldError>) {
    within(out, path, seconds, 1..=30, "the timeout value must be between 1 and 30 seconds");
}
