#![allow(clippy::unwrap_used)]
use super::*;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tonic::{Request, Response, Status};
use trellis_proto::{
    api::{self, ServiceAccountTokenRequest, access_server},
    identity::Identity,
    pki::CertificateAuthority,
    server::{Listen, listen},
    tls::{ClientAuth, ClientTls, Credentials, server_config},
};

const LIMIT: Duration = Duration::from_secs(60);

/// Issues the tokens `AUDIENCES-1`, `AUDIENCES-2` and so on.
#[derive(Default)]
struct Issuer {
    issued: AtomicU32,
    refuses: AtomicBool,
}

#[tonic::async_trait]
impl access_server::Access for Issuer {
    async fn request_token(
        &self,
        request: Request<ServiceAccountTokenRequest>,
    ) -> Result<Response<api::AccessReply>, Status> {
        let spec = &serde_json::from_slice::<Value>(&request.get_ref().json).unwrap()["spec"];
        if self.refuses.load(Ordering::Relaxed) || spec["boundObjectRef"]["uid"] != "u1" {
            return Err(Status::permission_denied("refused"));
        }
        let token = format!("{}-{}", spec["audiences"], self.issued.fetch_add(1, Ordering::Relaxed) + 1);
        Ok(Response::new(api::AccessReply { json: json!({"status": {"token": token}}).to_string().into() }))
    }

    async fn review(&self, _: Request<api::ReviewRequest>) -> Result<Response<api::AccessReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn sign_user(&self, _: Request<api::SignUserRequest>) -> Result<Response<api::SignUserReply>, Status> {
        Err(Status::unimplemented(""))
    }
}

async fn serve(issuer: Arc<Issuer>, socket: std::path::PathBuf) -> Connection {
    let ca = CertificateAuthority::create("test").unwrap();
    let credentials = |identity| {
        let issued = ca.issue(&identity).unwrap();
        Credentials::from_pem(ca.certificate_pem(), &issued.pem, &issued.key_pem).unwrap()
    };
    let tls = server_config(&credentials(Identity::Member("m".into())), ClientAuth::Required).unwrap();
    let endpoint = format!("unix://{}", socket.display());
    let incoming = listen(&Listen::Unix(socket), tls).await.unwrap();
    let service = access_server::AccessServer::from_arc(issuer);
    tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
    Connection::new(vec![endpoint], ClientTls::to_member(&credentials(Identity::Agent("n1".into()))).unwrap())
}

#[tokio::test]
async fn only_due_tokens_are_replaced_and_the_last_ones_survive_a_restart() {
    let (dir, issuer) = (tempfile::tempdir().unwrap(), Arc::new(Issuer::default()));
    let conn = serve(Arc::clone(&issuer), dir.path().join("api.sock")).await;
    let kept = Arc::new(Kept::open(&dir.path().join("data"), &dir.path().join("etc")));
    let sources = json!([{"serviceAccountToken": {"path": "long"}},
        {"serviceAccountToken": {"path": "short", "audience": "vault", "expirationSeconds": 5}}]);
    let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u1"},
        "spec": {"containers": [], "volumes": [{"name": "v", "projected": {"sources": sources}}]}});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    kept.pin("u1", "default", &[(RefKind::Secret, secret_name(&pod))].into());
    let start = || Tokens::cached(conn.clone(), Arc::clone(&kept), Arc::clone(&pod));
    let held = |tokens: &Tokens| tokens.by_key.values().map(|token| token.token.clone()).collect::<Vec<_>>();

    let mut tokens = start().await;
    tokens.renew().await.unwrap();
    assert_eq!(held(&tokens), ["[]-1", r#"["vault"]-2"#]);
    tokio::time::timeout(LIMIT, tokens.due()).await.unwrap();

    issuer.refuses.store(true, Ordering::Relaxed);
    let mut restarted = start().await;
    assert!(restarted.renew().await.unwrap_err().contains("refused"));
    assert_eq!(held(&restarted), held(&tokens));

    issuer.refuses.store(false, Ordering::Relaxed);
    restarted.renew().await.unwrap();
    assert_eq!(held(&restarted), ["[]-1", r#"["vault"]-3"#]);
}

#[test]
fn a_token_is_due_after_most_of_its_lifetime_or_a_day_or_when_the_clock_went_back() {
    let token = Token { token: String::new(), received: 1000 };
    assert_eq!([1000, 1479, 1480, 5000, 999].map(|now| token.due_in(600, now)), [480, 1, 0, 0, 0]);
    assert_eq!(token.due_in(1 << 32, 1000), MAX_AGE_SECONDS);
}
