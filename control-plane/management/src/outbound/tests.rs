#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use rustls::pki_types::{PrivateKeyDer, SignatureVerificationAlgorithm as _};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ALL_VERSIONS, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use trellis_proto::pki::from_base64;

use super::ecdsa::{P256_SHA512, P384_SHA512, P521_SHA256, P521_SHA384, P521_SHA512};
use super::*;

const HOST: &str = "hook.default.svc";

#[test]
fn ecdsa_accepts_the_signatures_of_openssl_and_no_changed_one() {
    let mut lines = include_str!("ecdsa_vectors.txt").lines().skip(1);
    for algorithm in [&P256_SHA512, &P384_SHA512, &P521_SHA256, &P521_SHA384, &P521_SHA512] {
        let line = lines.next().unwrap();
        let [key, signature] = [2, 3].map(|at| from_base64(line.split(' ').nth(at).unwrap()).unwrap().to_vec());
        let accepts = |key: &[u8], signature: &[u8]| algorithm.verify_signature(key, b"message", signature).is_ok();
        let changed = |bytes: &[u8]| [&bytes[..bytes.len() - 1], &[bytes[bytes.len() - 1] ^ 1]].concat();
        assert!(accepts(&key, &signature), "{line}");
        assert!(algorithm.verify_signature(&key, b"other", &signature).is_err(), "{line}");
        assert!(!accepts(&changed(&key), &signature) && !accepts(&[0], &signature), "{line}");
        let zeros = vec![0x30, 6, 2, 1, 0, 2, 1, 0];
        for wrong in [changed(&signature), [&signature[..], &[0]].concat(), signature[..20].to_vec(), zeros] {
            assert!(!accepts(&key, &wrong), "{line}: {wrong:?}");
        }
    }
}

/// A public key of 1,024 bits.
struct ShortRsaKey(Vec<u8>);

impl ShortRsaKey {
    fn new() -> Self {
        Self([&[0x30, 0x81, 137, 2, 0x81, 129, 0][..], &[0xff; 128], &[2, 3, 1, 0, 1]].concat())
    }
}

impl rcgen::PublicKeyData for ShortRsaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_RSA_SHA256
    }
}

struct Chain {
    root: CertificateParams,
    intermediate: CertificateParams,
    leaf: CertificateParams,
    /// Signs the leaf in place of the intermediate's key.
    other_signer: Option<KeyPair>,
    /// Signs the handshake in place of the leaf's key.
    other_server_key: Option<KeyPair>,
    trusts_only_leaf: bool,
    /// The name of the certificate that has a [`ShortRsaKey`].
    short_key_in: Option<&'static str>,
}

impl Chain {
    /// Its leaf is marked as a CA, so WebPKI refuses it.
    fn new() -> Self {
        let [root, intermediate, leaf] = ["root", "intermediate", HOST].map(|name| {
            let mut params = CertificateParams::new([name.to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        });
        Self {
            root,
            intermediate,
            leaf,
            other_signer: None,
            other_server_key: None,
            trusts_only_leaf: false,
            short_key_in: None,
        }
    }

    fn rename(&mut self, name: &str) {
        self.leaf.subject_alt_names = CertificateParams::new([name.to_owned()]).unwrap().subject_alt_names;
    }

    /// The content is a list of one certificate policy.
    fn add_critical_extension(&mut self, oid: &[u64]) {
        let mut extension = CustomExtension::from_oid_content(oid, vec![0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]);
        extension.set_criticality(true);
        self.leaf.custom_extensions.push(extension);
    }

    /// The result of the handshake for each version of TLS.
    async fn handshakes(self) -> Vec<std::io::Result<()>> {
        let [root_key, signer, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let root = self.root.self_signed(&root_key).unwrap();
        let issue = |name: &str, params: &CertificateParams, key: &KeyPair, issuer: Issuer<'_, KeyPair>| {
            if self.short_key_in == Some(name) {
                return params.signed_by(&ShortRsaKey::new(), &issuer).unwrap();
            }
            params.signed_by(key, &issuer).unwrap()
        };
        let intermediate = issue("intermediate", &self.intermediate, &signer, Issuer::new(self.root, root_key));
        let leaf = issue(HOST, &self.leaf, &key, Issuer::new(self.intermediate, self.other_signer.unwrap_or(signer)));
        let bundle = if self.trusts_only_leaf { leaf.pem() } else { root.pem() };
        let client = TlsConnector::from(tls_config(&Trust::Bundle(bundle.into()), None).unwrap());

        let key = PrivateKeyDer::Pkcs8(self.other_server_key.unwrap_or(key).serialize_der().into());
        let key = crypto_provider().key_provider.load_private_key(key).unwrap();
        let served = CertifiedKey::new(vec![leaf.der().clone(), intermediate.der().clone()], key);
        let mut results = Vec::new();
        for version in ALL_VERSIONS {
            let server =
                ServerConfig::builder_with_provider(crypto_provider()).with_protocol_versions(&[version]).unwrap();
            let server =
                server.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(served.clone())));
            let (near, far) = tokio::io::duplex(64 * 1024);
            let accepting = TlsAcceptor::from(Arc::new(server)).accept(far);
            results.push(tokio::join!(client.connect(HOST.try_into().unwrap(), near), accepting).0.map(drop));
        }
        results
    }
}

#[tokio::test]
async fn chains_are_judged_as_in_go() {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth};
    type Case = (&'static str, bool, fn(&mut Chain));
    let cases: &[Case] = &[
        ("an ordinary leaf", true, |c| c.leaf.is_ca = IsCa::NoCa),
        ("a CA as the leaf", true, |_| {}),
        ("the leaf is the bundle", true, |c| c.trusts_only_leaf = true),
        ("any usage", true, |c| c.leaf.extended_key_usages = vec![Any]),
        ("critical policies", true, |c| c.add_critical_extension(&[2, 5, 29, 32])),
        ("a wildcard", true, |c| c.rename("*.default.svc")),
        ("a path at its limit", true, |c| c.root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))),
        ("a path too long", false, |c| c.root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))),
        ("a wildcard for two labels", false, |c| c.rename("*.svc")),
        ("another name", false, |c| c.rename("other.default.svc")),
        ("an unknown critical extension", false, |c| c.add_critical_extension(&[1, 2, 3])),
        ("a leaf for clients", false, |c| c.leaf.extended_key_usages = vec![ClientAuth]),
        ("an issuer for clients", false, |c| c.intermediate.extended_key_usages = vec![ClientAuth]),
        ("an expired leaf", false, |c| c.leaf.not_after = date_time_ymd(2000, 1, 1)),
        ("an expired issuer", false, |c| c.intermediate.not_after = date_time_ymd(2000, 1, 1)),
        ("an issuer that is no CA", false, |c| c.intermediate.is_ca = IsCa::NoCa),
        ("an issuer that may not sign", false, |c| c.intermediate.key_usages = vec![KeyUsagePurpose::CrlSign]),
        ("another issuer's signature", false, |c| c.other_signer = KeyPair::generate().ok()),
        ("a server without the key", false, |c| c.other_server_key = KeyPair::generate().ok()),
        ("an excluded name", false, |c| {
            let excluded_subtrees = vec![GeneralSubtree::DnsName("svc".into())];
            c.root.name_constraints = Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees });
        }),
    ];
    for (case, is_accepted, change) in cases {
        let mut chain = Chain::new();
        change(&mut chain);
        let accepted: Vec<bool> = chain.handshakes().await.iter().map(Result::is_ok).collect();
        assert_eq!(accepted, [*is_accepted; 2], "{case}");
    }
}

#[tokio::test]
async fn a_short_rsa_key_is_named_as_the_cause() {
    for name in [HOST, "intermediate"] {
        let chain = Chain { short_key_in: Some(name), ..Chain::new() };
        for result in chain.handshakes().await {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(&format!("\"CN={name}\" has a 1024-bit RSA key")), "{error}");
        }
    }
}
