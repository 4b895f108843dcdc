//! Login with OpenID Connect, against a provider on the loopback interface.

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use tonic::{Code, Status};
use trellis_apiserver::auth::Caller;
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::api::{CreateRequest, SettingChange, UpdateSettingsRequest};
use trellis_proto::client::TokenSource;
use trellis_proto::identity::Identity;
use trellis_proto::tls::ClientTls;
use trellis_test_support::oidc::{DISCOVERY, Provider};

use super::*;
use crate::bed::{config, key};

/// Applies `NAME=VALUE` words, and resets each `NAME`. The names lack their prefix.
async fn set(client: &Connection, words: &str) -> Result<(), Status> {
    let change = |word: &str| {
        let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value.into())));
        SettingChange { name: format!("oidc-{name}"), value }
    };
    let changes = words.split_whitespace().map(change).collect();
    ClusterSettingsClient::new(client.chan()).update(UpdateSettingsRequest { changes }).await.map(drop)
}

async fn trusted_provider(bed: &Bed, admin: &Rest) -> Provider {
    let provider = Provider::start().await;
    let ca = object("v1", "ConfigMap", "oidc", json!({"data": {"ca.crt": provider.ca}}));
    admin.post("/api/v1/namespaces/kube-system/configmaps", &ca).await.expect(201);
    let settings = format!("issuer-url={} client-id=other,trellis ca-configmap=oidc groups-claim=groups", provider.url);
    set(&bed.admin(), &settings).await.unwrap();
    provider
}

#[derive(Debug)]
struct CurrentToken(Mutex<String>);

impl TokenSource for CurrentToken {
    fn token(&self) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(std::future::ready(Ok(self.0.lock().unwrap().clone())))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_token_names_its_user_in_both_transports_in_reviews_and_in_the_audit_log() {
    let (bed, admin) = audit::start_audited().await;
    let provider = trusted_provider(&bed, &admin).await;
    let (id_token, jane) = (provider.token(json!({"groups": ["dev"], "jti": "7"})), format!("{}#jane", provider.url));
    let (rest, maps) = (Rest::anonymous(&bed).token(&id_token), format!("{CORE}/configmaps"));
    rest.get(&maps).await.expect(403);
    bind(&admin, json!({"kind": "Group", "name": "dev"}), false, "edit").await;
    rest.post(&maps, &config("rest")).await.expect(201);

    let source = Arc::new(CurrentToken(Mutex::new(id_token.clone())));
    let tls = ClientTls::with_tokens(bed.ca.certificate_pem(), source.clone()).unwrap();
    let grpc = Connection::new(vec![bed.endpoint()], tls);
    let create = |name: &str| {
        let (key, json) = (key("", "ConfigMap", "default", name), config(name).to_string().into());
        grpc.chan().create(CreateRequest { key, json, ..Default::default() })
    };
    create("grpc").await.unwrap();
    *source.0.lock().unwrap() = provider.token(json!({"exp": 1}));
    assert_eq!(create("late").await.unwrap_err().code(), Code::Unauthenticated);

    let expected = json!({"username": jane, "groups": ["dev", "system:authenticated"],
        "extra": {"authentication.kubernetes.io/credential-id": ["JTI=7"]}});
    for name in ["rest", "grpc"] {
        assert_eq!(audit::about(&bed, "create", name).await["user"], expected);
    }
    let review = async |audiences| {
        let spec = json!({"spec": {"token": id_token, "audiences": audiences}});
        admin.post("/apis/authentication.k8s.io/v1/tokenreviews", &spec).await.expect(201)["status"].clone()
    };
    assert_eq!(review(json!([])).await["user"], expected);
    assert_eq!(review(json!(["vault"])).await["authenticated"], false);

    provider.state().responses.insert(DISCOVERY, (500, Value::Null));
    provider.rotate();
    whoami(&Rest::anonymous(&bed).token(&provider.token(json!({})))).await.expect(503);
    whoami(&rest).await.expect(201);
    whoami(&Rest::anonymous(&bed).token(&token(&admin, "default", json!({})).await)).await.expect(201);

    admin.delete("/api/v1/namespaces/kube-system/configmaps/oidc").await.expect(200);
    whoami(&rest).await.expect(503);
    set(&bed.admin(), "issuer-url").await.unwrap();
    whoami(&rest).await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_are_mapped_and_never_to_an_identity_of_the_cluster() {
    let (bed, admin) = start().await;
    let (provider, root) = (trusted_provider(&bed, &admin).await, bed.admin());
    let check = async |settings: &str, claims: Value, code: u16, expected: &str| {
        set(&root, "username-claim username-prefix groups-prefix required-claims").await.unwrap();
        set(&root, settings).await.unwrap();
        let reply = whoami(&Rest::anonymous(&bed).token(&provider.token(claims.clone()))).await.expect(code);
        assert!(reply.to_string().contains(expected), "{settings} {claims}: {reply}");
    };
    for (settings, claims, code, expected) in [
        ("username-prefix=-", json!({"groups": null}), 201, r#""jane""#),
        ("username-prefix=sso:", json!({"email_verified": false}), 201, r#""sso:jane""#),
        ("username-claim=email", json!({"email": "j@example.com"}), 201, r#""j@example.com""#),
        ("username-claim=email", json!({"email": "j@example.com", "email_verified": false}), 401, "email_verified"),
        ("username-claim=email", json!({"email": "j@example.com", "email_verified": "true"}), 401, "email_verified"),
        ("username-claim=email", json!({}), 401, "user's name"),
        ("", json!({"sub": ""}), 401, "user's name"),
        ("", json!({"sub": "x".repeat(1025)}), 401, "limit of 1024"),
        ("", json!({"sub": "x".repeat(11_000)}), 401, "limit of 14336"),
        ("", json!({"sub": "a\nb"}), 401, "control character"),
        ("groups-prefix=sso:", json!({"groups": "system:masters"}), 201, r#"["sso:system:masters","#),
        ("groups-prefix=system", json!({"groups": ":masters"}), 401, "reserved"),
        ("", json!({"groups": [" system:masters"]}), 401, "space"),
        ("", json!({"groups": ["a", 1]}), 401, "strings"),
        ("", json!({"groups": vec!["a"; 513]}), 401, "at most 512"),
        ("", json!({"_claim_names": {"groups": "source"}}), 401, "distributed"),
        ("required-claims=hd=example.com", json!({"hd": "example.com"}), 201, "#jane"),
        ("required-claims=hd=example.com", json!({"hd": "example.org"}), 401, "oidc-required-claims"),
        ("required-claims=hd=example.com", json!({}), 401, "oidc-required-claims"),
    ] {
        check(settings, claims, code, expected).await;
    }
    let peers = [Identity::Admin, Identity::Member, Identity::Agent, Identity::Netd].map(|role| role("n1".into()));
    for caller in peers.into_iter().map(Caller::Peer).chain([Caller::System("scheduler")]) {
        let own = caller.user_info();
        check("username-prefix=-", json!({"sub": own.name}), 401, "reserved").await;
        for group in own.groups {
            check("", json!({"groups": ["dev", group]}), 401, "reserved").await;
        }
    }

    for (settings, cause) in [("client-id", "needs oidc-client-id"), ("ca-configmap=none", "kube-system/none")] {
        assert!(set(&root, settings).await.unwrap_err().message().contains(cause), "{settings}");
    }
    grant(&admin, "joe", true, json!([{"verbs": ["post"], "nonResourceURLs": ["/trellis.api.v1.ClusterSettings/*"]}]))
        .await;
    let (_, joe) = user(&bed, "joe", &[]).await;
    set(&joe, "").await.unwrap();
    assert_eq!(set(&joe, "username-prefix=-").await.unwrap_err().code(), Code::PermissionDenied);
}
