//! Broken connections, rate limits, mirrors, certificates and identity tokens.
use super::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use serde_json::{Value, json};

fn configured(dir: &Path, registries: Value) -> ImageStore {
    let file = dir.join("registries.json");
    std::fs::write(&file, json!({"registries": registries}).to_string()).unwrap();
    ImageStore::open(&dir.join("s"), Options::default()).unwrap().with_registry_config(file)
}

#[tokio::test]
async fn a_broken_download_is_resumed_whether_or_not_the_registry_knows_ranges() {
    let content: Vec<u8> = (0..20_000_u32).map(|n| (n % 251) as u8).collect();
    for ranges in [true, false] {
        let mut paths = image_with(&content);
        let Answer::Whole(layer) = paths.last().unwrap().1.clone() else { panic!() };
        let offsets = Arc::new(Mutex::new(Vec::new()));
        paths.last_mut().unwrap().1 = Answer::Breaking { body: layer, ranges, offsets: Arc::clone(&offsets) };
        let (_dir, pulled) = Registry::start(Some(""), paths).await.pull(&Auth::Anonymous).await.unwrap();
        assert_eq!(std::fs::read(pulled.stack()[0].join("hello")).unwrap(), content);
        let offsets = offsets.lock().unwrap();
        assert!(offsets.len() == 3 && offsets[0] == 0 && offsets[2] > 0, "{offsets:?}");
    }
}

#[tokio::test]
async fn a_failed_download_names_its_host_and_cause_but_not_its_signed_url() {
    // Bound, so that no other test gets the port, but not listening.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let denying = Registry::start(None, [("/hush".to_owned(), Answer::Bare("403 Forbidden"))]).await;
    for (host, cause) in [(closed.local_addr().unwrap().to_string(), "refused"), (denying.name.clone(), "HTTP 403")] {
        for blob in [2, 3] {
            let mut paths = image();
            paths[blob].1 = Answer::SentOn(format!("http://{host}/hush?signature={}", "hush".repeat(100)));
            let error = Registry::start(None, paths).await.pull(&Auth::Anonymous).await.unwrap_err();
            let text = format!("{error} {error:?}");
            assert!(text.contains(&host) && text.contains(cause) && !text.contains("hush"), "{text}");
            assert!(matches!(error, ImageError::Registry { .. }), "no Secret can fix this: {text}");
        }
    }
}

#[tokio::test]
async fn a_pull_replaces_a_doubtful_layer_although_the_tag_has_not_moved() {
    let (registry, dir) = (Registry::start(None, image_with(&[1; 2000])).await, tempfile::tempdir().unwrap());
    let pulled = registry.pull_into(&registry.store(dir.path()), &Auth::Anonymous).await.unwrap();
    let file = pulled.layers[0].join("hello");
    std::fs::remove_file(&file).unwrap();
    crate::store::upgrade::as_old_release(&dir.path().join("s"), |_| {});
    registry.pull_into(&registry.store(dir.path()), &Auth::Anonymous).await.unwrap();
    assert!(file.exists());
}

#[tokio::test]
async fn a_short_rate_limit_is_waited_out_and_a_long_one_remembered() {
    let registry = Registry::start(None, image()).await;
    *registry.retry_after.lock().unwrap() = Some(1);
    let began = std::time::Instant::now();
    registry.pull(&Auth::Anonymous).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(1), "it did not wait");
    registry.asked();

    *registry.retry_after.lock().unwrap() = Some(600);
    let dir = tempfile::tempdir().unwrap();
    let store = registry.store(dir.path());
    for _ in 0..2 {
        let error = registry.pull_into(&store, &Auth::Anonymous).await.unwrap_err().to_string();
        assert!(error.contains("429"), "{error}");
    }
    assert_eq!(registry.asked(), (2, 1), "only HEAD is asked again");
}

#[tokio::test]
async fn mirrors_are_tried_in_order_and_never_see_the_pull_secret() {
    let bob = Auth::Basic { user: "bob".into(), password: "secret".into() };
    let origin = Registry::start(Some(BOB), image()).await;
    // Its token server refuses to be shown any password.
    let (empty, full) = (Registry::start(None, []).await, Registry::start(Some(""), image()).await);
    for (mirrors, from_origin) in [(vec![&empty, &full], 0), (vec![&empty], 4)] {
        let dir = tempfile::tempdir().unwrap();
        let mirrors: Vec<_> = mirrors.iter().map(|mirror| format!("http://{}", mirror.name)).collect();
        let store = configured(dir.path(), json!({&origin.name: {"mirrors": mirrors, "insecure": true}}));
        let image = origin.pull_into(&store, &bob).await.unwrap();
        assert_eq!(image.names, [format!("{}/web:1", origin.name)]);
        assert_eq!((empty.asked().1, origin.asked().1), (1, from_origin));
    }
}

#[tokio::test]
async fn the_nodes_own_credentials_serve_pods_that_have_none() {
    let private = Registry::start(Some(BOB), image()).await;
    let dir = tempfile::tempdir().unwrap();
    let host = json!({"insecure": true, "username": "bob", "password": "secret"});
    let store = configured(dir.path(), json!({&private.name: host}));
    let pulled = private.pull_into(&store, &Auth::Anonymous).await.unwrap();
    assert!(store.permits(&pulled.id, &[]));

    let stale = json!({"insecure": true, "username": "<token>", "password": "stale"});
    for (wants, works) in [("", true), (BOB, false)] {
        let (registry, dir) = (Registry::start(Some(wants), image()).await, tempfile::tempdir().unwrap());
        let store = configured(dir.path(), json!({&registry.name: stale}));
        match registry.pull_into(&store, &Auth::Anonymous).await {
            Ok(_) => assert!(works),
            Err(error) => assert!(!works && error.to_string().contains("registries.json"), "{error}"),
        }
    }
}

#[tokio::test]
async fn a_token_is_also_asked_for_the_scope_of_the_challenge() {
    let registry = Registry::start(Some(""), image()).await;
    *registry.scope.lock().unwrap() = Some("aws");
    registry.pull(&Auth::Anonymous).await.unwrap();
}

#[tokio::test]
async fn an_identity_token_is_exchanged_for_an_access_token() {
    let registry = Registry::start(Some(BOB), image()).await;
    registry.pull(&Auth::identity_token("r3fresh")).await.unwrap();
    let refused = registry.pull(&Auth::identity_token("stale")).await.unwrap_err();
    assert!(matches!(refused, ImageError::Refused { .. }) && !refused.to_string().contains("stale"), "{refused}");
}

#[tokio::test]
async fn the_baseline_variant_is_pulled_from_a_nested_index() {
    let mut paths = image();
    let Answer::Whole(index) = &paths[0].1 else { panic!() };
    let baseline = serde_json::from_slice::<Value>(index).unwrap()["manifests"][0].clone();
    let mut high = baseline.clone();
    high["platform"]["variant"] = json!("v9");
    high["digest"] = json!(digest(b"absent"));
    let inner = json!({"schemaVersion": 2, "manifests": [high, baseline]}).to_string().into_bytes();
    let entry =
        json!({"mediaType": "application/vnd.oci.image.index.v1+json", "digest": digest(&inner), "size": inner.len()});
    paths[0].1 = Answer::Whole(json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes());
    paths.push((format!("/v2/web/manifests/{}", digest(&inner)), Answer::Whole(inner)));
    let (_dir, pulled) = Registry::start(None, paths).await.pull(&Auth::Anonymous).await.unwrap();
    assert!(pulled.stack()[0].join("hello").exists());
}

/// Terminates TLS in front of `registry`; returns its own `host:port`.
async fn behind_tls(registry: &Registry, certificate: &rcgen::Certificate, key: &KeyPair) -> String {
    drop(rustls::crypto::ring::default_provider().install_default());
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config =
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (name, backend) = (listener.local_addr().unwrap().to_string(), registry.name.clone());
    tokio::spawn(async move {
        while let Ok((peer, _)) = listener.accept().await {
            let (handshake, mut backend) = (acceptor.accept(peer), TcpStream::connect(&backend).await.unwrap());
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut handshake.await?, &mut backend).await });
        }
    });
    name
}

#[tokio::test]
async fn a_private_certificate_needs_its_ca_file_or_the_insecure_setting() {
    let params = |name: &str, is_ca: bool| {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params
    };
    let ca = CertifiedIssuer::self_signed(params("ca.test", true), KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let own = |params: CertificateParams| params.self_signed(&key).unwrap();
    let mut expired = params("127.0.0.1", true);
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let (expired, misnamed) = (own(expired), own(params("other.test", true)));
    let (plain, marked_as_ca) = (own(params("127.0.0.1", false)), own(params("127.0.0.1", true)));
    let issued = params("127.0.0.1", false).signed_by(&key, &ca).unwrap();
    let registry = Registry::start(None, image()).await;
    for (case, served, trusted, insecure, works) in [
        ("issued by the CA", &issued, ca.pem(), false, true),
        ("self-signed", &plain, plain.pem(), false, true),
        ("self-signed and marked as a CA", &marked_as_ca, marked_as_ca.pem(), false, true),
        ("not trusted", &marked_as_ca, ca.pem(), false, false),
        ("expired", &expired, expired.pem(), false, false),
        ("for another name", &misnamed, misnamed.pem(), false, false),
        ("insecure", &misnamed, ca.pem(), true, true),
    ] {
        let (dir, host) = (tempfile::tempdir().unwrap(), behind_tls(&registry, served, &key).await);
        std::fs::write(dir.path().join("ca.pem"), trusted).unwrap();
        let store = configured(dir.path(), json!({&host: {"ca_file": "ca.pem", "insecure": insecure}}));
        match store.ensure(&format!("{host}/web:1"), PullPolicy::Always, &Auth::Anonymous, |_| {}).await {
            Ok(_) => assert!(works, "{case}"),
            Err(error) => assert!(!works && error.to_string().contains("ca_file"), "{case}: {error}"),
        }
    }
}
