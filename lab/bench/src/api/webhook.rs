//! Pod creates with one validating webhook that allows everything, compared with kube-apiserver and the same webhook.

use std::{
    net::{Ipv4Addr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, body::Bytes, body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde::Deserialize;
use serde_json::json;
use tokio_rustls::TlsAcceptor;
use trellis_proto::{identity::Identity, pki};

use super::{
    pods,
    rest::{
        self, CLIENTS, PATH, PEER, START_LIMIT,
        kubernetes::{self, Kubernetes},
    },
};
use crate::{
    Bench, Error, Result,
    backend::Backend,
    load, netns,
    report::{Aim, Figure},
    wait,
};

const PODS: usize = 3_000;
const ROUNDS: usize = 3;
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn failed(why: impl ToString) -> Error {
    Error::Format { what: "the webhook benchmark".to_owned(), why: why.to_string() }
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let runtime = load::runtime()?;
    let kubernetes = Kubernetes::start(bench.lab, bench.exe, &kubernetes::find()?)?;
    let [ours, theirs] = rest::connect_both(bench, &runtime, &kubernetes)?;

    // One server listens on the loopback interface of the host, for the peer, and on that of each node.
    let (tls, ca_pem) = certificate().map_err(failed)?;
    let listen =
        |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(Error::io("listen for the webhook"));
    let mut listeners = vec![listen(0)?];
    let port = listeners[0].local_addr().map_err(failed)?.port();
    for node in &bench.lab.topology().nodes {
        listeners.push(netns::inside(bench.lab.awake(&node.name)?.pid, move || listen(port))?);
    }
    let calls = Arc::new(AtomicUsize::new(0));
    for listener in listeners {
        runtime.spawn(serve(listener, tls.clone(), Arc::clone(&calls)));
    }

    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]});
    let client_config =
        json!({"url": format!("https://127.0.0.1:{port}/"), "caBundle": pki::base64(ca_pem.as_bytes())});
    let configuration = json!({"metadata": {"name": "bench"}, "webhooks": [{"name": "bench.trellis.dev", "rules": [rule],
        "clientConfig": client_config, "sideEffects": "None", "admissionReviewVersions": ["v1"]}]});
    let pod = |n: usize| pods::gated(&format!("hooked{n}"));
    let mut measure = || {
        let mut rates = [Vec::new(), Vec::new()];
        for client in [&ours, &theirs] {
            runtime
                .block_on(client.send(0, Method::POST, CONFIGURATIONS, configuration.to_string()))
                .map_err(failed)?;
            wait::until("every member calls the webhook", START_LIMIT, || {
                let (before, path) = (calls.load(Ordering::Relaxed), format!("{PATH}?dryRun=All"));
                (0..CLIENTS)
                    .try_for_each(|n| runtime.block_on(client.send(n, Method::POST, &path, pod(n))).map(drop))?;
                let called = calls.load(Ordering::Relaxed) - before;
                if called >= CLIENTS { Ok(()) } else { Err(format!("{called} of {CLIENTS} calls")) }
            })?;
        }
        for round in 0..bench.rounds(ROUNDS) {
            for (client, rates) in [&ours, &theirs].into_iter().zip(&mut rates) {
                let (before, begin) = (calls.load(Ordering::Relaxed), Instant::now());
                let create = |n| async move { client.send(n, Method::POST, PATH, pod(n)).await.map(drop) };
                runtime.block_on(load::each(round * PODS..(round + 1) * PODS, CLIENTS, create))?;
                rates.push(PODS as f64 / begin.elapsed().as_secs_f64());
                if calls.load(Ordering::Relaxed) - before < PODS {
                    return Err(failed("some Pods were created without a call"));
                }
            }
        }
        let ([ours, theirs], name) = (rates, format!("REST, Pod creates with one webhook, {CLIENTS} clients"));
        bench.report.add(Figure::beside(name, "/s", ours, PEER, theirs, Aim::RatioAtLeast(2.0)));
        Ok(())
    };
    let measured = measure();
    drop(kubernetes);
    // Later groups create Pods too.
    let removed = runtime.block_on(ours.send(0, Method::DELETE, &format!("{CONFIGURATIONS}/bench"), String::new()));
    measured.and(removed.map(drop).map_err(failed)).and(pods::remove_all(bench.api))
}

/// For 127.0.0.1, with the certificate of its CA.
fn certificate() -> std::result::Result<(TlsAcceptor, String), Failure> {
    let (ca, identity) = (pki::CertificateAuthority::create("webhook")?, Identity::Member("webhook".into()));
    let request = pki::request(&identity)?;
    let signed = ca.sign_with_names(&request.pem, &identity, ca.certificate_pem(), &["127.0.0.1".to_owned()])?;
    let (chain, key) = (CertificateDer::from_pem_slice(signed.as_bytes())?, request.key_pem.as_bytes());
    let builder = rustls::ServerConfig::builder().with_no_client_auth();
    let config = builder.with_single_cert(vec![chain], PrivateKeyDer::from_pem_slice(key)?)?;
    Ok((Arc::new(config).into(), ca.certificate_pem().to_owned()))
}

/// HTTP/1.1 only, which is what kube-apiserver speaks to a webhook's Service.
async fn serve(listener: TcpListener, tls: TlsAcceptor, calls: Arc<AtomicUsize>) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let (handshake, calls) = (tls.accept(stream), Arc::clone(&calls));
        tokio::spawn(async move {
            let service = service_fn(|request| {
                calls.fetch_add(1, Ordering::Relaxed);
                allow(request)
            });
            let stream = TokioIo::new(handshake.await?);
            Ok::<_, Failure>(hyper::server::conn::http1::Builder::new().serve_connection(stream, service).await?)
        });
    }
}

async fn allow(request: Request<Incoming>) -> std::result::Result<Response<Full<Bytes>>, Failure> {
    #[derive(Deserialize)]
    struct Review {
        request: Uid,
    }
    #[derive(Deserialize)]
    struct Uid {
        uid: String,
    }
    let review: Review = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
    let response = json!({"uid": review.request.uid, "allowed": true});
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    Ok(Response::builder().header("content-type", "application/json").body(review.to_string().into())?)
}
