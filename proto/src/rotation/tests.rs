#![allow(clippy::unwrap_used)]

use std::fs;
use std::future::ready;
use std::sync::Arc;

use futures::FutureExt as _;
use rustls::{ClientConnection, ServerConnection};

use super::*;
use crate::pki::{CERTIFICATE_LIFETIME, CertificateAuthority};
use crate::tls::{ClientAuth, ClientTls, server_config};

fn member() -> Identity {
    Identity::Member("n1".into())
}

fn installed(ca: &CertificateAuthority) -> (tempfile::TempDir, Arc<Credentials>) {
    let (dir, issued) = (tempfile::tempdir().unwrap(), ca.issue(&member()).unwrap());
    for (name, text) in [("ca.crt", ca.certificate_pem()), ("m.crt", &issued.pem), ("m.key", &issued.key_pem)] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let credentials = Credentials::load(dir.path(), "m").unwrap();
    (dir, credentials)
}

async fn adopt(credentials: &Credentials, cas: &[&CertificateAuthority]) {
    let bundle: String = cas.iter().map(|ca| ca.certificate_pem()).collect();
    let sign = |csr: String| {
        let plain = cas[0].sign(&csr, &member(), CERTIFICATE_LIFETIME).unwrap();
        ready(cas[0].sign_with_names(&csr, &member(), &plain, &[]))
    };
    adopt_cas(credentials, &member(), &bundle, sign).await.unwrap();
}

fn handshake(client: &ClientTls, server: &Arc<rustls::ServerConfig>) -> Result<(), rustls::Error> {
    let mut client = ClientConnection::new(Arc::clone(&client.config), client.server_name.clone())?;
    let mut server = ServerConnection::new(Arc::clone(server))?;
    // Enough round trips to deliver a session ticket too.
    for _ in 0..4 {
        let (mut up, mut down) = (Vec::new(), Vec::new());
        client.write_tls(&mut up).unwrap();
        let mut up = up.as_slice();
        while !up.is_empty() {
            server.read_tls(&mut up).unwrap();
            server.process_new_packets()?;
        }
        server.write_tls(&mut down).unwrap();
        let mut down = down.as_slice();
        while !down.is_empty() {
            client.read_tls(&mut down).unwrap();
            client.process_new_packets()?;
        }
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok(())
}

#[tokio::test]
async fn a_running_server_refuses_the_old_ca_only_after_the_last_step() {
    let old = CertificateAuthority::create("c").unwrap();
    let new = old.successor("c").unwrap();
    let ((_dir, server), (_other, stale)) = (installed(&old), installed(&old));
    let config = server_config(&server, ClientAuth::Required).unwrap();
    let client = ClientTls::to_member(&stale).unwrap();
    let old_key = pki::certificate_key(&server.certificate_der());
    let mut distrusted = Box::pin(server.distrusted(stale.certificate_der().into()));

    for cas in [[&old, &new], [&new, &old]] {
        adopt(&server, &cas).await;
        handshake(&client, &config).unwrap();
        assert!((&mut distrusted).now_or_never().is_none());
    }
    assert_ne!(pki::certificate_key(&server.certificate_der()), old_key);
    adopt(&server, &[&new]).await;
    assert!(matches!(handshake(&client, &config), Err(rustls::Error::InvalidCertificate(_))));
    assert!(distrusted.now_or_never().is_some());
    assert_eq!(server.ca_pem(), new.certificate_pem());

    adopt(&stale, &[&new]).await;
    handshake(&client, &config).unwrap();
}

#[tokio::test]
async fn a_client_verifies_a_member_for_three_rotations() {
    let first = CertificateAuthority::create("c").unwrap();
    let (_dir, server) = installed(&first);
    let config = server_config(&server, ClientAuth::Optional).unwrap();
    let client = ClientTls::without_certificate(first.certificate_pem()).unwrap();
    let mut ca = first;
    for rotations in 1..=4 {
        ca = ca.successor("c").unwrap();
        adopt(&server, &[&ca]).await;
        assert_eq!(handshake(&client, &config).is_ok(), rotations <= 3, "after {rotations} rotations");
    }
}

#[tokio::test]
async fn an_interrupted_replacement_leaves_usable_files() {
    let old = CertificateAuthority::create("c").unwrap();
    let new = old.successor("c").unwrap();
    let (dir, credentials) = installed(&old);
    let (path, before) = (|name: &str| dir.path().join(name), credentials.certificate_der());
    let loaded = || Credentials::load(dir.path(), "m").unwrap().certificate_der();

    let bundle = [new.certificate_pem(), old.certificate_pem()].concat();
    let by_old = |csr: String| ready(old.sign(&csr, &member(), CERTIFICATE_LIFETIME));
    let refused = adopt_cas(&credentials, &member(), &bundle, by_old).await;
    assert!(matches!(refused, Err(RotationError::WrongIssuer)));
    assert_eq!(loaded(), before);

    let csr = pki::request_with(&member(), &fs::read_to_string(path("m.next.key")).unwrap()).unwrap();
    let certificate = new.sign(&csr, &member(), CERTIFICATE_LIFETIME).unwrap();
    fs::write(path("m.next.crt"), &certificate).unwrap();
    assert_eq!(loaded(), before);
    fs::rename(path("m.next.key"), path("m.key")).unwrap();
    assert_eq!(Some(loaded()), pki::first_der(&certificate));

    adopt(&credentials, &[&new, &old]).await;
    assert_eq!(fs::read_to_string(path("m.crt")).unwrap(), certificate);
    assert!(!path("m.next.crt").exists());
}

#[tokio::test]
async fn files_that_the_daemon_did_not_write_are_ignored() {
    let old = CertificateAuthority::create("c").unwrap();
    let (dir, credentials) = installed(&old);
    let (other, foreign) = installed(&CertificateAuthority::create("other").unwrap());
    for (target, name) in [("ca.crt", "m-ca.crt"), ("m.crt", "m.next.crt"), ("m.key", "m.next.key")] {
        std::os::unix::fs::symlink(other.path().join(target), dir.path().join(name)).unwrap();
        let loaded = Credentials::load(dir.path(), "m").unwrap();
        assert_eq!(loaded.ca_pem(), old.certificate_pem(), "{name}");
        assert_eq!(loaded.certificate_der(), credentials.certificate_der(), "{name}");
    }
    adopt(&credentials, &[&old.successor("c").unwrap(), &old]).await;
    assert_ne!(pki::certificate_key(&credentials.certificate_der()), pki::certificate_key(&foreign.certificate_der()));
}
