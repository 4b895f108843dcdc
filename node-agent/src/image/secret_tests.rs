//! Pull secrets are read and tried as by the kubelet.
#![allow(clippy::unwrap_used)]

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use trellis_image::Options;
use trellis_proto::pki::base64;

use super::*;

fn user(name: &str) -> Auth {
    Auth::Basic { user: name.into(), password: "pw".into() }
}

#[test]
fn entries_are_read_as_by_the_kubelet() {
    for (config, users) in [
        (json!({"Auths": {"r.test": {"Username": "a", "PASSWORD": "pw", "auth": null}}}), &["a"][..]),
        (json!({"auths": {"r.test": {"auth": "YWI6\ncHc"}, "other.test": null}}), &["ab"]),
        (json!({"auths": {"r.test": {"auth": "YTpwdw==", "username": "b", "password": "pw"}}}), &["a", "b"]),
        (json!({"auths": {"r.test": {"auth": "YTpwdw==", "username": "a", "password": "pw"}}}), &["a"]),
        (json!({"auths": {"https://r.test/v2/team": {"auth": "YTpwdw=="}}}), &["a"]),
        (json!({"auths": {"https://r.test/v2/other": {"auth": "YTpwdw=="}}}), &[]),
    ] {
        let secret = json!({"data": {".dockerconfigjson": base64(config.to_string().as_bytes())}});
        let found = credentials("r.test/team/app:1", &[Arc::new(serde_json::from_value(secret).unwrap())]);
        assert_eq!(found, users.iter().copied().map(user).collect::<Vec<_>>(), "{config}");
    }
}

/// A registry whose users are named after the status that they get. User 200 gets an image without layers.
async fn registry() -> String {
    const CONFIG_DIGEST: &str = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut peer, _)) = listener.accept().await {
            let mut head = vec![peer.read_u8().await.unwrap()];
            // Anything else is a TLS handshake.
            while head[0].is_ascii_uppercase() && !head.ends_with(b"\r\n\r\n") {
                head.push(peer.read_u8().await.unwrap());
            }
            let head = String::from_utf8_lossy(&head);
            let is_user = |status: &u16| head.contains(&base64(format!("{status}:pw").as_bytes()));
            let status = [200, 404, 500].into_iter().find(is_user).unwrap_or(401);
            let is_manifest = status == 200 && head.contains("/manifests/");
            let body = if is_manifest { json!({"config": {"digest": CONFIG_DIGEST, "size": 2}}) } else { json!({}) };
            let headers = "Connection: close\r\nWWW-Authenticate: Basic realm=\"r\"";
            drop(peer.write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}").as_bytes()).await);
        }
    });
    address
}

#[tokio::test]
async fn every_credential_is_tried_and_the_most_relevant_error_reported() {
    let (registry, dir) = (registry().await, tempfile::tempdir().unwrap());
    let options = Options { insecure_registries: vec![registry.clone()], ..Options::default() };
    let store = ImageStore::open(dir.path(), options).unwrap();
    let pull = |users: &[&str]| {
        let auths = users.iter().copied().map(user).collect();
        ensure(store.clone(), format!("{registry}/app:1"), PullPolicy::Always, auths, Arc::new(|_| {}), Arc::default())
    };
    for (users, expected) in [
        (&["401"][..], "refused user \"401\""),
        (&["401", "404"], "no such image"),
        (&["404", "500", "401"], "HTTP 500"),
        (&[], "asks for credentials"),
    ] {
        let error = pull(users).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{users:?}: {error}");
    }
    pull(&["404", "500", "401", "200"]).await.unwrap();
}
