//! What access control needs from the CA: user certificates, the API server's names, and the key that signs tokens.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateSigningRequestParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, SanType};
use sha2::{Digest, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use zeroize::Zeroizing;

use super::{
    CA_KEY_CONTEXT, CLOCK_SKEW, CertificateAuthority, Key, KeyAnd, PkiError, SigningRequest, crypto, malformed, open,
    params, validity,
};
use crate::identity::Identity;

/// Subject organization of users. Releases that predate RBAC refuse it.
pub(crate) const USERS: &str = "trellis:users";
const MAX_NAME_BYTES: usize = 64;
const MAX_GROUPS: usize = 32;
const RESERVED_PREFIXES: [&str; 2] = ["system:", "trellis:"];

/// The holder of a user certificate, who has only the rights that RBAC grants.
///
/// The subject is `O=trellis:users, OU=GROUP,GROUP, CN=NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserSubject {
    /// The user's name.
    pub name: String,
    /// The user's groups.
    pub groups: Vec<String>,
}

impl UserSubject {
    /// The subject of a verified certificate (DER); `None` if it is not a user's.
    #[must_use]
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let subject = certificate.subject();
        if subject.iter_organization().next()?.as_str().ok()? != USERS {
            return None;
        }
        let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let units = subject.iter_organizational_unit().filter_map(|unit| unit.as_str().ok());
        Some(Self { name, groups: units.flat_map(|unit| unit.split(',')).map(str::to_owned).collect() })
    }

    /// Checks that a certificate may be issued with these names.
    ///
    /// # Errors
    /// [`PkiError::Malformed`] with the rule that a name breaks.
    pub fn validate(&self) -> Result<(), PkiError> {
        if self.groups.len() > MAX_GROUPS {
            return Err(malformed("the list of groups", format!("a user can have at most {MAX_GROUPS}")));
        }
        let groups = self.groups.iter().map(|group| ("group", group));
        for (what, name) in std::iter::once(("user", &self.name)).chain(groups) {
            let why = if name.is_empty() || name.len() > MAX_NAME_BYTES {
                format!("it must have 1 to {MAX_NAME_BYTES} bytes")
            } else if name.contains(|c: char| c == ',' || c.is_control()) {
                format!("{name:?} contains a comma or a control character")
            } else if let Some(prefix) = RESERVED_PREFIXES.iter().find(|prefix| name.starts_with(**prefix)) {
                format!("the prefix {prefix:?} of {name:?} is reserved")
            } else {
                continue;
            };
            return Err(malformed(&format!("the {what} name"), why));
        }
        Ok(())
    }

    /// Generates a key, and a request for [`CertificateAuthority::sign_user`].
    ///
    /// # Errors
    /// Those of [`super::request`].
    pub fn request(&self) -> Result<KeyAnd, PkiError> {
        let what = || format!("the certificate request of {}", self.name);
        let key = rcgen::KeyPair::generate().map_err(crypto(what()))?;
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = self.distinguished_name();
        let pem = params.serialize_request(&key).and_then(|request| request.pem()).map_err(crypto(what()))?;
        Ok(KeyAnd { key_pem: Zeroizing::new(key.serialize_pem()), pem })
    }

    fn distinguished_name(&self) -> DistinguishedName {
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, USERS);
        if !self.groups.is_empty() {
            name.push(DnType::OrganizationalUnitName, self.groups.join(","));
        }
        name.push(DnType::CommonName, &*self.name);
        name
    }
}

fn parse_request(csr_pem: &str) -> Result<CertificateSigningRequestParams, PkiError> {
    CertificateSigningRequestParams::from_pem(csr_pem).map_err(crypto("the certificate request"))
}

impl CertificateAuthority {
    /// Signs a client certificate for `user` and the key of the request.
    ///
    /// # Errors
    /// Those of [`UserSubject::validate`] and [`SigningRequest::parse`].
    pub fn sign_user(&self, csr_pem: &str, user: &UserSubject, lifetime: Duration) -> Result<String, PkiError> {
        self.sign_user_backdated(csr_pem, user, lifetime, CLOCK_SKEW)
    }

    /// Like [`Self::sign_user`], but the validity begins at most `max_backdate` ago.
    ///
    /// # Errors
    /// Those of [`Self::sign_user`].
    pub fn sign_user_backdated(
        &self,
        csr_pem: &str,
        user: &UserSubject,
        lifetime: Duration,
        max_backdate: Duration,
    ) -> Result<String, PkiError> {
        user.validate()?;
        let now = SystemTime::now();
        // An administrator's profile, which has no server names, under another subject.
        let mut params = params(&Identity::admin(), now + lifetime)?;
        params.not_before = params.not_before.max((now - max_backdate).into());
        params.distinguished_name = user.distinguished_name();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let signed = params.signed_by(&SigningRequest::parse(csr_pem.as_bytes())?.public_key()?, &self.issuer);
        Ok(signed.map_err(crypto(format!("the certificate of {}", user.name)))?.pem())
    }

    /// Signs a certificate for the key of the request that is also valid for `names`, each a DNS name or an IP address.
    /// It has the validity period of `current_pem`, so a wrong clock cannot spoil it. The CA's cross-certificates
    /// follow it.
    ///
    /// # Errors
    /// [`PkiError::Crypto`] and [`PkiError::Malformed`] for a malformed request, certificate or name.
    pub fn sign_with_names(
        &self,
        csr_pem: &str,
        identity: &Identity,
        current_pem: &str,
        names: &[String],
    ) -> Result<String, PkiError> {
        let what = || format!("the certificate of {identity}");
        let (from, until) = validity(current_pem)?;
        let mut params = params(identity, until)?;
        params.not_before = from.into();
        for name in names {
            params.subject_alt_names.push(match name.parse() {
                Ok(ip) => SanType::IpAddress(ip),
                Err(_) => SanType::DnsName(name.as_str().try_into().map_err(crypto(what()))?),
            });
        }
        let signed = params.signed_by(&parse_request(csr_pem)?.public_key, &self.issuer).map_err(crypto(what()))?;
        Ok(signed.pem() + self.cross_certificates())
    }
}

/// The DNS names and IP addresses for which a certificate is valid.
///
/// # Errors
/// [`PkiError::Malformed`].
pub fn server_names(certificate_pem: &str) -> Result<Vec<String>, PkiError> {
    let what = "the certificate";
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate_pem.as_bytes()).map_err(|e| malformed(what, e))?;
    let certificate = pem.parse_x509().map_err(|e| malformed(what, e))?;
    let extension = certificate.subject_alternative_name().map_err(|e| malformed(what, e))?;
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    Ok(extension.iter().flat_map(|extension| &extension.value.general_names).filter_map(text).collect())
}

/// The key of HS256 ServiceAccount tokens, which are issued below feature level 3. It is derived from the CA's key, so
/// every member of an upgraded or restored cluster has it.
///
/// # Errors
/// Those of [`open`].
pub fn token_key(sealed_ca_key: &[u8], kek: &Key) -> Result<Key, PkiError> {
    let ca_key = open(kek, CA_KEY_CONTEXT, sealed_ca_key)?;
    Key::from_bytes(
        &Sha256::new().chain_update(b"trellis service account token key\0").chain_update(&*ca_key).finalize(),
    )
}
