//! Servers that behave in ways that SeaweedFS does not. They accept uploads and store nothing.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, RwLock, mpsc};
use std::thread;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use trellis_s3::Bucket;
use trellis_test_support::seaweedfs::{BUCKET, KEY_ID, SECRET_KEY};

use crate::{MIB, bucket_at, config, write};

/// `status` gets the head of a request in lower case.
fn serve(tls: Option<ServerConfig>, status: impl Fn(&str) -> u16 + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, tls, status) = (listener.local_addr().unwrap(), tls.map(Arc::new), Arc::new(status));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (tls, status) = (tls.clone(), Arc::clone(&status));
            thread::spawn(move || match tls {
                Some(tls) => answer(StreamOwned::new(ServerConnection::new(tls).unwrap(), stream), &*status),
                None => answer(stream, &*status),
            });
        }
    });
    address
}

fn answer(stream: impl Read + Write, status: &dyn Fn(&str) -> u16) -> io::Result<()> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head)? > "\r\n".len() {}
    head.make_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut stream.by_ref().take(length.unwrap_or(0)), &mut io::sink())?;
    // The credentials may only write.
    let (status, body) = match head.split(' ').next() {
        Some("head" | "get") => (403, ""),
        _ => (status(&head), "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"),
    };
    let headers = format!("connection: close\r\netag: 1\r\ncontent-length: {}", body.len());
    write!(stream.get_mut(), "HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}")?;
    stream.get_mut().flush()
}

#[test]
fn parts_have_checksums_unless_the_server_refuses_them() {
    let object_lock =
        |head: &str| if head.starts_with("put") && !head.contains("x-amz-checksum-sha256:") { 400 } else { 200 };
    let outdated = |head: &str| if head.contains("x-amz-checksum-") { 501 } else { 200 };
    for server in [serve(None, object_lock), serve(None, outdated)] {
        assert_eq!(write(&bucket_at(server), "key", b"data").finish().unwrap(), 4);
    }
}

/// As `openssl req -x509` makes it.
fn self_signed(name: &str, last_year: i32) -> (ServerConfig, String) {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    (builder.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key).unwrap(), certificate.pem())
}

#[test]
fn a_self_signed_certificate_must_be_listed_current_and_for_the_server() {
    let valid = self_signed("127.0.0.1", 4000);
    let unlisted = (self_signed("127.0.0.1", 4000).0, valid.1.clone());
    for ((tls, bundle), refusal) in [
        (valid, None),
        (unlisted, Some("invalid peer certificate")),
        (self_signed("127.0.0.1", 2000), Some("expired")),
        (self_signed("nas.example", 4000), Some("not valid for name")),
    ] {
        let address = serve(Some(tls), |_| 200);
        let mut config = config(address, KEY_ID, SECRET_KEY);
        config.endpoint = Some(format!("https://{address}").parse().unwrap());
        config.ca_pem = Some(bundle.into_bytes());
        match (Bucket::new(&config, BUCKET).unwrap().upload("key").err(), refusal) {
            (None, None) => {}
            (Some(error), Some(why)) => assert!(error.to_string().contains(why), "{error}"),
            (error, _) => panic!("{error:?} instead of {refusal:?}"),
        }
    }
}

#[test]
fn writing_goes_on_while_slow_parts_fill_the_buffer() {
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().unwrap();
    let waiting = Arc::clone(&gate);
    let server = serve(None, move |head| {
        if head.starts_with("put") {
            drop(waiting.read());
        }
        200
    });
    let (sender, written) = mpsc::channel();
    let length = 24 * MIB + 100_000;
    thread::spawn(move || sender.send(write(&bucket_at(server), "key", &vec![0; length])).is_ok());
    let upload = written.recv_timeout(Duration::from_secs(60)).expect("the writer waited for a whole part");
    drop(closed);
    assert_eq!(upload.finish().unwrap(), length as u64);
}
