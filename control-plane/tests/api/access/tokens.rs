//! Who gets a ServiceAccount token, and how long it is valid.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use trellis_proto::identity::Identity;

use super::*;
use crate::bed::pod;
use crate::members;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_pod_or_account_and_is_for_its_audiences() {
    let (bed, admin) = start().await;
    let (accounts, anonymous) = (format!("{CORE}/serviceaccounts"), Rest::anonymous(&bed));
    let account = object("v1", "ServiceAccount", "app", json!({}));
    admin.post(&accounts, &account).await.expect(201);
    admin.post(&format!("{CORE}/pods"), &pod("p")).await.expect(201);
    let of_pod = anonymous.token(&token(&admin, "default", bound_to_pod("p")).await);
    let me = whoami(&of_pod).await.expect(201)["status"]["userInfo"].clone();
    assert_eq!(me["username"], "system:serviceaccount:default:default");
    assert_eq!(me["extra"]["authentication.kubernetes.io/pod-name"], json!(["p"]));
    request_token(&admin, "app", bound_to_pod("p")).await.expect(400);
    request_token(&admin, "app", bound_to_pod("none")).await.expect(404);
    request_token(&admin, "none", json!({})).await.expect(404);
    request_token(&admin, "app", json!({"expirationSeconds": 599})).await.expect(422);
    request_token(&admin, "app", json!({"expirationSeconds": i64::MAX})).await.expect(422);
    request_token(&admin, "app", json!({"audiences": ["a".repeat(9000)]})).await.expect(400);
    admin.delete(&format!("{CORE}/pods/p")).await.expect(200);
    admin.post(&format!("{CORE}/pods"), &pod("p")).await.expect(201);
    assert!(whoami(&of_pod).await.expect(401)["message"].to_string().contains("has been deleted"));

    let for_vault = token(&admin, "app", json!({"audiences": ["vault"]})).await;
    whoami(&anonymous.token(&for_vault)).await.expect(401);
    let mismatch = json!({"spec": {"token": for_vault, "audiences": ["mesh"]}});
    let refused = admin.post("/apis/authentication.k8s.io/v1/tokenreviews", &mismatch).await.expect(201);
    assert!(refused["status"]["error"].as_str().unwrap().contains("token audiences"), "{refused}");
    let review = async |audiences| {
        let spec = json!({"spec": {"token": for_vault, "audiences": audiences}});
        admin.post("/apis/authentication.k8s.io/v1/tokenreviews", &spec).await.expect(201)["status"].clone()
    };
    let status = review(json!(["other", "vault"])).await;
    assert_eq!(
        (&status["audiences"], &status["user"]["username"]),
        (&json!(["vault"]), &json!("system:serviceaccount:default:app"))
    );
    assert_eq!(review(json!([])).await["authenticated"], false);
    admin.delete(&format!("{accounts}/app")).await.expect(200);
    admin.post(&accounts, &account).await.expect(201);
    assert_eq!(review(json!(["vault"])).await["authenticated"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_gets_only_the_tokens_of_its_own_pods() {
    let (bed, admin) = start().await;
    for (name, node, automount) in [("own", "w1", true), ("foreign", "w2", true), ("without", "w1", false)] {
        let mut pod = pod(name);
        (pod["spec"]["nodeName"], pod["spec"]["automountServiceAccountToken"]) = (node.into(), automount.into());
        admin.post("/api/v1/nodes", &object("v1", "Node", node, json!({}))).await;
        admin.post(&format!("{CORE}/pods"), &pod).await.expect(201);
    }
    let agent = Rest::as_identity(&bed, &Identity::Agent("w1".into()));
    request_token(&agent, "default", bound_to_pod("own")).await.expect(201);
    let mut other_audience = bound_to_pod("own");
    other_audience["audiences"] = json!(["vault"]);
    for spec in [json!({}), bound_to_pod("foreign"), bound_to_pod("without"), other_audience] {
        request_token(&agent, "default", spec).await.expect(403);
    }
    request_token(&agent, "other", bound_to_pod("own")).await.expect(403);
    request_token(&Rest::as_identity(&bed, &Identity::Netd("w1".into())), "default", bound_to_pod("own"))
        .await
        .expect(403);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_accepts_a_token_also_after_a_restart_but_no_other_cluster() {
    let (mut bed, admin) = start().await;
    let token = token(&admin, "default", json!({})).await;
    bed.stop().await;
    bed.run().await;
    whoami(&Rest::anonymous(&bed).token(&token)).await.expect(201);

    let dir = tempfile::tempdir().unwrap();
    members::joined(&bed, dir.path(), "n2").await;
    let second = members::run(dir.path()).await;
    members::until_voters(&bed, &[(1, "n1"), (2, "n2")]).await;
    let members = bed.running.as_ref().unwrap().consensus.members();
    let address = members.into_iter().find(|m| m.member.id == 2).unwrap().member.api_address;
    let client = Rest::new(&address, bed.ca.certificate_pem(), None).token(&token);
    // A new voter may not have applied the whole log yet.
    eventually("the second member has caught up", || async { whoami(&client).await.code != 503 }).await;
    whoami(&client).await.expect(201);
    second.shutdown().await;

    let (other, _) = start().await;
    whoami(&Rest::anonymous(&other).token(&token)).await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_request_whose_spec_is_an_array_is_refused() {
    let (_bed, admin) = start().await;
    request_token(&admin, "default", json!([null, null, null])).await.expect(400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_account_finds_the_key_of_its_token_by_discovery() {
    let (bed, admin) = start().await;
    let token = token(&admin, "default", json!({})).await;
    let part = |index: usize| -> Value {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(index).unwrap()).unwrap()).unwrap()
    };
    let client = Rest::anonymous(&bed).token(&token);
    let configuration = client.get("/.well-known/openid-configuration").await.expect(200);
    assert_eq!(configuration["issuer"], part(1)["iss"]);
    assert_eq!(configuration["id_token_signing_alg_values_supported"], json!([part(0)["alg"]]));
    let path = configuration["jwks_uri"].as_str().unwrap().strip_prefix(configuration["issuer"].as_str().unwrap());
    let keys = client.get(path.unwrap()).await.expect(200)["keys"].clone();
    assert_eq!((&keys[0]["kid"], &keys[0]["alg"]), (&part(0)["kid"], &json!("ES256")));
    assert!(keys[0].get("d").is_none(), "the private key stays on the members");
}
