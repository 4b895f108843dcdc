//! The input of one evaluation of a policy, and the thread that it runs on.

use std::sync::Arc;

use serde_json::Value;
use trellis_model::rbac::Access;

use super::Policy;
use super::compile::Compiled;
use crate::admission::{Review, Version, View};
use crate::auth::{Auth, Caller, User, UserInfo};
use crate::background;
use crate::budget::{Budget, STEPS};
use crate::cel::admission::PolicyInput;
use crate::cel::{Activation, AdmissionInput, Authorizer, Decision};
use crate::error::ApiError;

/// How many of a request's steps run on its async thread. Ordinary policies take a few hundred.
const INLINE_STEPS: u64 = 100_000;

/// Answers `authorizer` from the local replica.
pub(super) struct RequestAuthorizer {
    auth: Arc<Auth>,
    caller: Caller,
}

impl RequestAuthorizer {
    pub(super) fn new(review: &Review<'_>) -> Self {
        Self { auth: Arc::clone(review.context.auth()), caller: review.attributes.caller.clone() }
    }
}

impl Authorizer for RequestAuthorizer {
    fn check(&self, service_account: Option<(&str, &str)>, access: &Access<'_>) -> Decision {
        let other = service_account
            .map(|(namespace, name)| Caller::User(User::new(UserInfo::service_account(namespace, name))));
        let reason = self.auth.decide_locally(other.as_ref().unwrap_or(&self.caller), access);
        Decision { allowed: reason.is_some(), reason: reason.unwrap_or_default() }
    }
}

/// Everything that an evaluation reads.
pub(super) struct Evaluation {
    policy: Arc<Policy>,
    pub view: View,
    namespace: Arc<Value>,
    params: Arc<Value>,
    authorizer: RequestAuthorizer,
}

impl Evaluation {
    pub(super) async fn new(
        policy: &Arc<Policy>,
        review: &Review<'_>,
        version: Version,
        params: &Arc<Value>,
    ) -> Result<Self, ApiError> {
        if policy.compiled.get().is_none() {
            let policy = policy.clone();
            background::run(move || _ = policy.compiled()).await;
        }
        Ok(Self {
            policy: policy.clone(),
            view: review.view(version).await?,
            namespace: if policy.reads_namespace { review.namespace_object()? } else { Arc::default() },
            params: params.clone(),
            authorizer: RequestAuthorizer::new(review),
        })
    }

    pub(super) fn compiled(&self) -> &Compiled {
        self.policy.compiled()
    }

    pub(super) fn activation(&self, budget: &Budget) -> Activation<'_> {
        let View { object, old_object, request } = &self.view;
        let policy =
            PolicyInput { namespace: &self.namespace, params: &self.params, variables: &self.compiled().variables };
        AdmissionInput { object, old_object, request, authorizer: &self.authorizer }.activation(policy, budget)
    }
}

/// The steps that the policies of one admission phase have taken.
#[derive(Default)]
pub(super) struct Meter {
    used: u64,
}

impl Meter {
    /// Runs an evaluation. If it proves long, it starts again on another thread, so it must have no side effects.
    pub(super) async fn run<I: Send + 'static, T: Send + 'static>(
        &mut self,
        input: I,
        evaluate: impl Fn(&I, &Budget) -> T + Send + 'static,
    ) -> T {
        let used = self.used;
        let attempt = move |limit: u64| {
            let budget = Budget::with_steps(limit.saturating_sub(used));
            let result = evaluate(&input, &budget);
            (result, limit - budget.steps_left())
        };
        let (mut result, mut total) = attempt(INLINE_STEPS);
        if total == INLINE_STEPS {
            (result, total) = background::run(move || attempt(STEPS)).await;
        }
        self.used = total;
        result
    }
}
