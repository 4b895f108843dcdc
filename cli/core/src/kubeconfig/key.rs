//! The form of a private key that all clients read. Java's fabric8 takes any `PRIVATE KEY` for RSA.

use base64::{Engine as _, engine::general_purpose::STANDARD};

/// The DER of a P-256 key with its public point, up to the private scalar: in PKCS#8, and in SEC 1 (RFC 5915).
const PKCS8_HEAD: &[u8] = b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x6d\x30\x6b\x02\x01\x01\x04\x20";
const SEC1_HEAD: &[u8] = b"\x30\x77\x02\x01\x01\x04\x20";
/// SEC 1 names the curve between the scalar and the public point.
const SEC1_CURVE: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const SCALAR_BYTES: usize = 32;
/// Base64 makes 64 columns of them.
const BYTES_PER_LINE: usize = 48;

/// Rewrites a key that Trellis generated as an `EC PRIVATE KEY`. `None` for any other key.
pub(super) fn to_sec1(pem: &str) -> Option<String> {
    let text: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    let pkcs8 = STANDARD.decode(text).ok()?;
    let (scalar, point) = pkcs8.strip_prefix(PKCS8_HEAD)?.split_at_checked(SCALAR_BYTES)?;
    let sec1 = [SEC1_HEAD, scalar, SEC1_CURVE, point].concat();
    let lines: String = sec1.chunks(BYTES_PER_LINE).map(|line| STANDARD.encode(line) + "\n").collect();
    Some(format!("-----BEGIN EC PRIVATE KEY-----\n{lines}-----END EC PRIVATE KEY-----\n"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::identity::Identity;
    use trellis_proto::pki::CertificateAuthority;
    use trellis_proto::tls::Credentials;

    use super::*;

    #[test]
    fn a_generated_key_becomes_sec1_and_still_matches_its_certificate() {
        trellis_proto::tls::install_crypto();
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue(&Identity::Admin("a".into())).unwrap();
        let key = to_sec1(&issued.key_pem).unwrap();
        assert!(key.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));
        Credentials::from_pem(ca.certificate_pem(), &issued.pem, &key).unwrap();
        assert_eq!((to_sec1(&key), to_sec1(&issued.pem), to_sec1("")), (None, None, None));
    }
}
