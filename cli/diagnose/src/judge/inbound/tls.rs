//! Whether a TLS Secret has a usable certificate for its hosts. Only the names and dates are quoted.

use std::net::IpAddr;

use jiff::Timestamp;
use trellis_model::Resource;
use x509_parser::extensions::GeneralName;

use super::route::covers;
use crate::context::Context;
use crate::judge::references;
use crate::key_pair::{self, Flaw};
use crate::report::{Code, Finding, Reason};
use crate::text::some_of;

pub(super) struct Certificate {
    subject: String,
    names: Vec<String>,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let alternatives = parsed.subject_alternative_name().ok()?;
        let names =
            alternatives.iter().flat_map(|extension| &extension.value.general_names).filter_map(|name| match name {
                GeneralName::DNSName(name) => Some((*name).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let ipv4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    Some(ipv4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
                }
                _ => None,
            });
        Some(Self {
            subject: parsed.subject().to_string(),
            names: names.collect(),
            not_before: Timestamp::from_second(parsed.validity().not_before.timestamp()).ok()?,
            not_after: Timestamp::from_second(parsed.validity().not_after.timestamp()).unwrap_or(Timestamp::MAX),
        })
    }

    pub fn covers(&self, host: &str) -> bool {
        self.names.iter().any(|name| covers(name, host))
    }

    pub fn describe(&self) -> String {
        format!("the certificate's subject: {}; its subjectAltNames: {}", self.subject, some_of(&self.names))
    }
}

/// A missing Secret or key is left to the check of references.
pub(crate) fn examine(cx: Context<'_>, name: &str, hosts: &[&str]) -> Option<Finding> {
    let entries = references::entries(cx.get_any(Resource::Secret, name).object()?);
    let leaf = key_pair::leaf(entries.get("tls.crt")?, entries.get("tls.key")?);
    let certificate = match leaf.and_then(|der| Certificate::parse(&der).ok_or(Flaw::NoCertificate)) {
        Ok(certificate) => certificate,
        Err(flaw) => {
            return Some(Finding::new(Reason::InvalidCertificate, format!("in Secret {name}, {flaw}"), flaw.fix()));
        }
    };
    let (title, until) = (format!("the certificate in Secret {name}"), certificate.not_after);
    if until < cx.now() {
        return Some(Finding::new(
            Reason::CertificateExpired,
            format!("{title} expired at {until}"),
            "renew it, and update the Secret",
        ));
    }
    if certificate.not_before > cx.now() {
        let cause = format!("{title} is not valid before {}", certificate.not_before);
        return Some(Finding::new(Reason::InvalidCertificate, cause, "check the issuer's clock, and issue it again"));
    }
    // A wildcard rule may be meant for only those hosts that the certificate names.
    let is_covered = |host: &str| certificate.covers(host) || certificate.names.iter().any(|name| covers(host, name));
    let Some(host) = hosts.iter().find(|host| !is_covered(host)) else {
        let names = some_of(&certificate.names);
        cx.checked(format!("{title} is valid for {names} until {until}"));
        cx.skipped("whether clients trust the certificate's issuer");
        return None;
    };
    let hint = if certificate.names.is_empty() {
        Some("browsers and Go programs ignore the common name")
    } else {
        let mut domains = certificate.names.iter().filter_map(|name| name.strip_prefix("*."));
        domains.any(|domain| host.ends_with(domain)).then_some("a wildcard stands for exactly one label")
    };
    let fix = format!("put a certificate with the subjectAltName DNS:{host} in the Secret, or correct the host");
    let finding = Finding::new(Reason::InvalidCertificate, format!("{title} is not valid for {host}"), fix);
    Some(finding.code(Code::CertificateHost).with([certificate.describe()]).with(hint.map(str::to_owned)))
}
