//! Recognizes the webhook or admission policy in a controller's refusal.

use super::report::{Finding, Reason};

/// The name that follows `prefix`, which ends in its opening quote.
fn name_after<'m>(message: &'m str, prefix: &str) -> Option<&'m str> {
    let (_, rest) = message.split_once(prefix)?;
    rest.split(['"', '\'']).next()
}

/// `objects` is what was refused, such as `the Pods`.
pub fn finding(message: &str, objects: &str) -> Option<Finding> {
    const LIST: &str = "trellis get mutatingwebhookconfigurations,validatingwebhookconfigurations";
    let (reason, cause, fix) = if let Some(name) = name_after(message, "admission webhook \"") {
        let fix =
            format!("change what the message names, or exempt the workload in the webhook's configuration ({LIST})");
        (Reason::WebhookDenied, format!("the admission webhook {name:?} denies {objects}"), fix)
    } else if let Some(name) = name_after(message, "failed calling webhook \"") {
        let cause = format!("the admission webhook {name:?} cannot be called, and its failurePolicy is Fail");
        let fix = format!(
            "bring its server back, for example if its node is down; if it blocks its own Pods, exempt their Namespace \
             or delete its configuration ({LIST})"
        );
        (Reason::WebhookFailing, cause, fix)
    } else if let Some(name) = name_after(message, "the patch of webhook \"") {
        let cause = format!("the admission webhook {name:?} returns a patch that does not fit {objects}");
        (Reason::WebhookFailing, cause, format!("correct the webhook, or delete its configuration ({LIST})"))
    } else {
        let name = name_after(message, "AdmissionPolicy '").or_else(|| name_after(message, "policy '"))?;
        let fix = "change what the message names, or exempt the workload in the policy's binding".to_owned();
        (Reason::PolicyDenied, format!("the admission policy {name:?} denies {objects}"), fix)
    };
    Some(Finding::new(reason, cause, fix).with([message.to_owned()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_webhook_or_policy_is_named() {
        let cases = [
            ("admission webhook \"a.io\" denied the request: no", Reason::WebhookDenied),
            ("failed calling webhook \"a.io\": POST https://x: no endpoints available", Reason::WebhookFailing),
            ("cannot apply the patch of webhook \"a.io\": no such path", Reason::WebhookFailing),
            ("ValidatingAdmissionPolicy 'a.io' with binding 'b' denied request: no", Reason::PolicyDenied),
        ];
        for (message, reason) in cases {
            let found = finding(&format!("Error creating: {message}"), "the Pods");
            assert_eq!(found.map(|found| (found.reason, found.cause.contains("\"a.io\""))), Some((reason, true)));
        }
        assert_eq!(finding("exceeded quota: q", "the Pods"), None);
    }
}
