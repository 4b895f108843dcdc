//! The match conditions of a webhook.

use std::sync::{Arc, OnceLock};

use k8s_openapi::api::admissionregistration::v1::MatchCondition;

use super::evaluation::{Meter, RequestAuthorizer};
use crate::admission::{Review, View};
use crate::cel::{AdmissionInput, ConditionError, MatchConditions};

/// They are compiled on first use.
#[derive(Debug)]
pub(in crate::admission) struct WebhookConditions(Arc<(Vec<MatchCondition>, OnceLock<MatchConditions>)>);

impl WebhookConditions {
    pub(in crate::admission) fn new(conditions: Vec<MatchCondition>) -> Self {
        Self(Arc::new((conditions, OnceLock::new())))
    }

    pub(in crate::admission) async fn hold(&self, review: &Review<'_>, view: &View) -> Result<bool, ConditionError> {
        if self.0.0.is_empty() {
            return Ok(true);
        }
        let input = (self.0.clone(), view.clone(), RequestAuthorizer::new(review));
        let mut meter = Meter::default();
        let evaluation = meter.run(input, |(conditions, View { object, old_object, request }, authorizer), budget| {
            let (written, compiled) = &**conditions;
            let compiled = compiled.get_or_init(|| MatchConditions::compile(written));
            compiled.matches(&AdmissionInput { object, old_object, request, authorizer }, budget)
        });
        evaluation.await
    }
}
