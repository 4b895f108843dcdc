//! Webhooks that are broken, or not who they should be.

use serde_json::json;

use super::*;

#[tokio::test]
async fn a_failure_follows_the_failure_policy() {
    let (_bed, rest, server) = start().await;
    expose(&rest, "hook").await;
    expose(&rest, "impostor").await;
    let hook = |path: &str| webhook(&server, path, &["CREATE"], &["configmaps"]);
    let by_service = |name: &str| {
        let service = json!({"namespace": "default", "name": name, "path": "/allow", "port": server.port});
        with(hook("allow"), json!({"clientConfig": {"service": service, "caBundle": server.ca_bundle}}))
    };
    let mut untrusted = hook("allow");
    untrusted["clientConfig"]["caBundle"] = Server::start(None).await.ca_bundle.into();
    let cases = [
        (with(hook("hang"), json!({"timeoutSeconds": 1})), "/hang?timeout=1s: no response before the deadline"),
        (hook("garbage"), "the response is not an AdmissionReview"),
        (hook("endless"), "larger than the limit of 3145728 bytes"),
        (hook("uid"), "response.uid is not that of the request"),
        (hook("missing"), "404 Not Found: \"no such webhook\""),
        (hook("label/a"), "a validating webhook may not return a patch"),
        (untrusted, "TLS handshake failed"),
        (by_service("impostor"), "not valid for name \"impostor.default.svc\""),
        (by_service("absent"), "service \"absent\" not found"),
    ];
    for (index, (webhook, expected)) in cases.into_iter().enumerate() {
        let object = labelled(&format!("c{index}"), json!({}));
        configure(&rest, VALIDATING, [webhook.clone()]).await;
        let reply = rest.post(CONFIG_MAPS, &object).await;
        fails(&reply, 500, expected);
        fails(&reply, 500, &format!("failed calling webhook {}", webhook["name"]));
        assert_eq!(reply.json()["reason"], "InternalError");
        configure(&rest, VALIDATING, [with(webhook, json!({"failurePolicy": "Ignore"}))]).await;
        rest.post(CONFIG_MAPS, &object).await.expect(201);
    }
    configure(&rest, VALIDATING, [by_service("hook")]).await;
    rest.post(CONFIG_MAPS, &labelled("verified", json!({}))).await.expect(201);
    assert_eq!(server.last("allow")["name"], "verified");
}

#[tokio::test]
async fn a_webhook_that_hangs_on_everything_can_be_deleted() {
    let (_bed, rest, server) = start().await;
    for collection in [MUTATING, VALIDATING] {
        configure(&rest, collection, [webhook(&server, "hang", &["*"], &["*/*"])]).await;
    }
    let client = rest.clone();
    let waiting = tokio::spawn(async move { client.post(CONFIG_MAPS, &labelled("waits", json!({}))).await });
    let is_waiting = || async { server.requests("hang").iter().any(|request| request["name"] == "waits") };
    eventually("the request reaches the webhook", is_waiting).await;
    for collection in [MUTATING, VALIDATING] {
        let path = format!("{collection}/test");
        rest.patch(&path, MERGE, &json!({"metadata": {"labels": {"a": "b"}}})).await.expect(200);
        rest.delete(&path).await.expect(200);
    }
    rest.post(CONFIG_MAPS, &labelled("passes", json!({}))).await.expect(201);
    assert!(!waiting.is_finished());
}
