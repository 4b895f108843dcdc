//! CertificateSigningRequests: who may approve and sign them, and what the client signer issues.

use trellis_proto::api::RevokeUserRequest;
use trellis_proto::api::recovery_client::RecoveryClient;
use trellis_proto::identity::{ADMINS, Identity};
use trellis_proto::pki::{self, KeyAnd};

use super::*;
use crate::rest_client::Reply;

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";

/// A new key, or `key` again, and a request with Kubernetes' form of subject.
fn pem(name: &str, group: Option<&str>, key: Option<&KeyAnd>) -> KeyAnd {
    let pair = key.map_or_else(rcgen::KeyPair::generate, |key| rcgen::KeyPair::from_pem(&key.key_pem)).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    group.into_iter().for_each(|group| params.distinguished_name.push(rcgen::DnType::OrganizationName, group));
    KeyAnd { pem: params.serialize_request(&pair).unwrap().pem().unwrap(), key_pem: pair.serialize_pem().into() }
}

fn request(name: &str, signer: &str, pem: &str) -> Value {
    let spec = json!({"request": pki::base64(pem.as_bytes()), "signerName": signer, "usages": ["client auth"],
        "expirationSeconds": 3600});
    object("certificates.k8s.io/v1", "CertificateSigningRequest", name, json!({"spec": spec}))
}

async fn set_condition(client: &Rest, name: &str, subresource: &str, condition: &str) -> Reply {
    let patch = json!({"status": {"conditions": [{"type": condition, "status": "True"}]}});
    client.patch(&format!("{REQUESTS}/{name}/{subresource}"), MERGE, &patch).await
}

/// Creates and approves a request. Returns the certificate, or the message of its failure.
async fn signed(admin: &Rest, request: Value) -> Result<String, String> {
    let name = request["metadata"]["name"].as_str().unwrap();
    admin.post(REQUESTS, &request).await.expect(201);
    set_condition(admin, name, "approval", "Approved").await.expect(200);
    let status = async || admin.get(&format!("{REQUESTS}/{name}")).await.expect(200)["status"].clone();
    eventually("the signer has answered", || async {
        let status = status().await;
        status["certificate"].is_string() || status["conditions"][1]["type"] == "Failed"
    })
    .await;
    let status = status().await;
    let certificate = status["certificate"].as_str().ok_or_else(|| status["conditions"][1]["message"].to_string())?;
    Ok(String::from_utf8(pki::from_base64(certificate).unwrap()).unwrap())
}

fn client(bed: &Bed, certificate: &str, key: &KeyAnd) -> Rest {
    Rest::new(&bed.member.api_address, bed.ca.certificate_pem(), Some((certificate, &key.key_pem)))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_signer_issues_users_and_never_a_role() {
    let (bed, admin) = start().await;
    let key = pem("jane", Some("dev"), None);
    admin.post(REQUESTS, &request("unapproved", CLIENT, &key.pem)).await.expect(201);
    let certificate = signed(&admin, request("jane", CLIENT, &key.pem)).await.unwrap();
    let jane = client(&bed, &certificate, &key);
    let me = whoami(&jane).await.expect(201)["status"]["userInfo"].clone();
    assert_eq!(me, json!({"username": "jane", "groups": ["dev", "system:authenticated"]}));
    jane.get("/api/v1/secrets").await.expect(403);
    let (from, until) = pki::validity(&certificate).unwrap();
    assert_eq!(until.duration_since(from).unwrap().as_secs(), 3600 + 300);
    assert!(until.duration_since(std::time::SystemTime::now()).unwrap().as_secs() <= 3600);

    let roles = [Identity::admin(), Identity::Member("n1".into()), Identity::Agent("n1".into())];
    let mut forbidden: Vec<_> = roles.iter().map(|role| pki::request(role).unwrap()).collect();
    forbidden.push(pem("system:serviceaccount:default:default", None, None));
    forbidden.push(pem("jane", Some("system:nodes"), None));
    forbidden.push(pem("jane", Some(&format!("dev,{ADMINS}")), None));
    for (index, key) in forbidden.iter().enumerate() {
        let why = signed(&admin, request(&format!("role-{index}"), CLIENT, &key.pem)).await.unwrap_err();
        assert!(why.contains("is reserved") || why.contains("contains a comma"), "{why}");
    }
    let mut serving = request("serving", CLIENT, &key.pem);
    serving["spec"]["usages"] = json!(["client auth", "server auth"]);
    assert!(signed(&admin, serving).await.unwrap_err().contains("invalid usage"));
    admin.post(REQUESTS, &request("root", CLIENT, &pem("jane", Some("system:masters"), None).pem)).await.expect(403);
    let garbage = admin.post(REQUESTS, &request("garbage", CLIENT, "text")).await.expect(422);
    assert_eq!(garbage["details"]["causes"][0]["field"], "spec.request");
    assert_eq!(admin.get(&format!("{REQUESTS}/unapproved")).await.expect(200)["status"], json!({}));

    // A new certificate for the same key does not bring back the revoked one, with its groups.
    RecoveryClient::new(bed.admin().chan())
        .revoke_user(RevokeUserRequest { name: "jane".into(), force: false })
        .await
        .unwrap();
    let renewed = signed(&admin, request("again", CLIENT, &pem("jane", None, Some(&key)).pem)).await.unwrap();
    whoami(&client(&bed, &renewed, &key)).await.expect(201);
    whoami(&jane).await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn approving_and_signing_need_their_verb_on_the_signer() {
    let (bed, admin) = start().await;
    let rule = |verb: &str, resource: &str, names: &[&str]| json!({"verbs": [verb], "apiGroups": ["certificates.k8s.io"], "resources": [resource], "resourceNames": names});
    let subresources = [rule("patch", "*/approval", &[]), rule("patch", "*/status", &[])];
    let grants = [
        ("jane", rule("create", "certificatesigningrequests", &[])),
        ("approver", rule("approve", "signers", &["example.com/*"])),
        ("signer", rule("sign", "signers", &["example.com/a"])),
    ];
    for (name, rule) in grants {
        grant(&admin, name, true, json!([rule, subresources[0], subresources[1]])).await;
    }
    let (jane, _) = user(&bed, "jane", &["dev"]).await;
    let ((approver, _), (signer, _)) = (user(&bed, "approver", &[]).await, user(&bed, "signer", &[]).await);

    let key = pem("app", None, None);
    for (name, signer) in [("a", "example.com/a"), ("client", CLIENT)] {
        let mut claimed = request(name, signer, &key.pem);
        claimed["spec"]["username"] = "admin".into();
        claimed["spec"]["extra"] = json!({"a": ["b"]});
        claimed["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let created = jane.post(REQUESTS, &claimed).await.expect(201);
        let requester = json!([created["spec"]["username"], created["spec"]["groups"], created["spec"]["extra"]]);
        assert_eq!(requester, json!(["jane", ["dev", "system:authenticated"], null]));
        assert_eq!(created["status"], json!({}));
    }
    for client in [&jane, &signer] {
        let refusal = set_condition(client, "a", "approval", "Approved").await.expect(403);
        assert!(refusal["message"].to_string().contains("not permitted to approve"), "{refusal}");
    }
    set_condition(&approver, "client", "approval", "Approved").await.expect(403);
    set_condition(&signer, "a", "status", "Approved").await.expect(422);
    set_condition(&approver, "a", "status", "Failed").await.expect(403);
    let approved = set_condition(&approver, "a", "approval", "Approved").await.expect(200);
    assert!(approved["status"]["conditions"][0]["lastUpdateTime"].is_string(), "{approved}");

    let annotated = json!({"metadata": {"annotations": {"by": "approver"}}});
    let stored = approver.patch(&format!("{REQUESTS}/a/approval"), MERGE, &annotated).await.expect(200);
    assert_eq!(stored["metadata"]["annotations"], annotated["metadata"]["annotations"]);

    let status = format!("{REQUESTS}/a/status");
    let with = |pem: &str| json!({"status": {"certificate": pki::base64(pem.as_bytes())}});
    approver.patch(&status, MERGE, &with(bed.ca.certificate_pem())).await.expect(403);
    signer.patch(&status, MERGE, &with("text")).await.expect(422);
    signer.patch(&status, MERGE, &with(bed.ca.certificate_pem())).await.expect(200);
}
