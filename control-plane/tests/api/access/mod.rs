//! RBAC, tokens and user certificates, through both transports.

mod audit;
mod certificates;
mod in_cluster;
mod managed_writes;
mod monitoring;
mod oidc;
mod rbac;
mod routes;
pub mod token_secrets;
mod tokens;

use serde_json::{Value, json};
use trellis_apiserver::auth::default_roles::cluster_role_bindings;
use trellis_proto::api::SignUserRequest;
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::client::Connection;
use trellis_proto::pki::UserSubject;
use trellis_proto::tls::Credentials;

use crate::bed::{Bed, eventually};
use crate::rest_client::Rest;

const CORE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const MERGE: &str = "application/merge-patch+json";

/// A member whose controllers have created the default roles, and its administrator.
async fn start() -> (Bed, Rest) {
    let bed = Bed::start().await;
    let admin = Rest::admin(&bed);
    eventually("the default roles and account exist", || async {
        let role = admin.get(&format!("{RBAC}/clusterroles/admin")).await.json().to_string();
        let bindings = admin.get(&format!("{RBAC}/clusterrolebindings")).await.json();
        ["pods/log", "pods/exec", "rolebindings"].iter().all(|resource| role.contains(resource))
            && bindings["items"].as_array().is_some_and(|items| items.len() >= cluster_role_bindings().len())
            && admin.get(&format!("{CORE}/serviceaccounts/default")).await.code == 200
    })
    .await;
    (bed, admin)
}

/// The clients of a new user certificate.
async fn user(bed: &Bed, name: &str, groups: &[&str]) -> (Rest, Connection) {
    let groups: Vec<String> = groups.iter().map(|&group| group.into()).collect();
    let key = UserSubject { name: name.into(), groups: groups.clone() }.request().unwrap();
    let request = SignUserRequest { name: name.into(), groups, csr: key.pem.clone(), lifetime_seconds: 3600 };
    let certificate = AccessClient::new(bed.admin().chan()).sign_user(request).await.unwrap().into_inner().certificate;
    let ca = bed.ca.certificate_pem();
    let rest = Rest::new(&bed.member.api_address, ca, Some((&certificate, &key.key_pem)));
    (rest, bed.connect(&Credentials::from_pem(ca, &certificate, &key.key_pem).unwrap()))
}

fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    (fields["apiVersion"], fields["kind"], fields["metadata"]) =
        (api_version.into(), kind.into(), json!({"name": name}));
    fields
}

fn rbac_object(kind: &str, name: &str, fields: Value) -> Value {
    object("rbac.authorization.k8s.io/v1", kind, name, fields)
}

/// Grants `rules` to a user in the Namespace `default`, or everywhere.
async fn grant(admin: &Rest, user: &str, everywhere: bool, rules: Value) {
    let name = format!("grant-{}", rand::random::<u32>());
    admin
        .post(&format!("{RBAC}/clusterroles"), &rbac_object("ClusterRole", &name, json!({"rules": rules})))
        .await
        .expect(201);
    bind(admin, json!({"kind": "User", "name": user}), everywhere, &name).await;
}

async fn bind(admin: &Rest, subject: Value, everywhere: bool, role: &str) {
    let (kind, path) = match everywhere {
        true => ("ClusterRoleBinding", "clusterrolebindings"),
        false => ("RoleBinding", "namespaces/default/rolebindings"),
    };
    let fields = json!({"roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [subject]});
    admin.post(&format!("{RBAC}/{path}"), &rbac_object(kind, role, fields)).await.expect(201);
}

async fn request_token(client: &Rest, account: &str, spec: Value) -> crate::rest_client::Reply {
    client.post(&format!("{CORE}/serviceaccounts/{account}/token"), &json!({"spec": spec})).await
}

async fn token(client: &Rest, account: &str, spec: Value) -> String {
    request_token(client, account, spec).await.expect(201)["status"]["token"].as_str().unwrap().to_owned()
}

fn bound_to_pod(name: &str) -> Value {
    json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}})
}

async fn whoami(client: &Rest) -> crate::rest_client::Reply {
    client.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await
}
