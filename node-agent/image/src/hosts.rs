//! `registries.json`: mirrors, certificates and insecure registries, turned into the endpoints that a pull tries.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use oci_client::Reference;
use reqwest::Url;
use serde::Deserialize;

use crate::{Auth, HUB, HUB_IN_CONFIG, ImageError};

/// Where Docker and containerd reach Docker Hub, and so the name that allow-lists have.
const HUB_HOST: &str = "registry-1.docker.io";
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Settings by `host[:port]`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Hosts {
    #[serde(default)]
    registries: BTreeMap<String, Host>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Host {
    /// URLs to try in order before the registry itself.
    mirrors: Vec<String>,
    /// PEM certificates to trust besides the system's.
    ca_file: Option<PathBuf>,
    insecure: bool,
    /// For this host as a mirror, and as a registry for Pods that have no pull secret for it.
    username: Option<String>,
    password: String,
}

impl Host {
    fn credentials(&self) -> Option<Auth> {
        Some(Auth::Basic { user: self.username.clone()?, password: self.password.clone() })
    }
}

/// How a server's certificate is checked.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Trust {
    System,
    /// The system's roots and the certificates in this file.
    File(PathBuf),
    Unverified,
}

/// One place to pull a repository from.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// `host[:port]`
    pub host: String,
    /// Tried in order until the server responds.
    pub schemes: &'static [&'static str],
    /// From `/v2` or a mirror's prefix to the repository's name.
    pub path: String,
    pub trust: Trust,
    pub auth: Auth,
    /// Of a mirror: the registry that it stands in for.
    pub upstream: Option<String>,
}

impl Hosts {
    /// A missing file means no settings.
    pub fn load(path: &Path) -> Result<Self, ImageError> {
        let invalid = |reason: String| ImageError::io(path)(io::Error::new(io::ErrorKind::InvalidData, reason));
        match fs::metadata(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Ok(meta) if meta.len() > FILE_MAX_BYTES => {
                return Err(invalid(format!("larger than {FILE_MAX_BYTES} bytes")));
            }
            _ => {}
        }
        let text = fs::read(path).map_err(ImageError::io(path))?;
        let mut hosts: Self = serde_json::from_slice(&text).map_err(|e| match e.to_string() {
            // This message quotes the value, which may be a password.
            text if text.starts_with("invalid type") => {
                invalid(format!("wrong type at line {} column {}", e.line(), e.column()))
            }
            text => invalid(text),
        })?;
        for (name, host) in &mut hosts.registries {
            if name.contains('/') {
                return Err(invalid(format!("registry {name:?} must be HOST or HOST:PORT")));
            }
            if let Some(index) = host.mirrors.iter().position(|mirror| mirror_url(mirror).is_none()) {
                return Err(invalid(format!(
                    "mirrors[{index}] of {name} must be an http or https URL without credentials"
                )));
            }
            host.ca_file = host.ca_file.take().map(|file| path.parent().unwrap_or(Path::new("")).join(file));
        }
        Ok(hosts)
    }

    /// The node's own credentials for the image's registry.
    pub fn credentials(&self, image: &Reference) -> Option<Auth> {
        let of = |name: &str| self.registries.get(name)?.credentials();
        match image.registry() {
            HUB => of(HUB).or_else(|| of(HUB_HOST)).or_else(|| of(HUB_IN_CONFIG)),
            registry => of(registry),
        }
    }

    /// The mirrors of the image's registry, and the registry itself.
    pub fn endpoints(&self, image: &Reference, auth: &Auth, insecure: &[String]) -> (Vec<Endpoint>, Endpoint) {
        let settings = |name: &str| self.registries.get(name).cloned().unwrap_or_default();
        let endpoint = |host: &str, settings: &Host| {
            let (trust, schemes): (_, &'static [&'static str]) = match &settings.ca_file {
                _ if settings.insecure || insecure.iter().any(|name| name == host) => {
                    (Trust::Unverified, &["https", "http"])
                }
                Some(file) => (Trust::File(file.clone()), &["https"]),
                None => (Trust::System, &["https"]),
            };
            let path = format!("/v2/{}", image.repository());
            Endpoint { host: host.to_owned(), schemes, path, trust, auth: auth.clone(), upstream: None }
        };
        let own = settings(image.registry());
        let mirrors = own.mirrors.iter().filter_map(|mirror| mirror_url(mirror)).map(|url| {
            let settings = settings(url.authority());
            let mut mirror = endpoint(url.authority(), &settings);
            let prefix = url.path().trim_end_matches('/');
            let api = if prefix.split('/').any(|part| part == "v2") { "" } else { "/v2" };
            mirror.path = format!("{prefix}{api}/{}", image.repository());
            mirror.schemes = if url.scheme() == "http" { &["http"] } else { mirror.schemes };
            mirror.auth = settings.credentials().unwrap_or_default();
            mirror.upstream = Some(image.registry().to_owned());
            mirror
        });
        let host = if image.registry() == HUB { HUB_HOST } else { image.registry() };
        (mirrors.collect(), endpoint(host, &own))
    }
}

fn mirror_url(text: &str) -> Option<Url> {
    let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("https://{text}")) };
    url.ok().filter(|url| matches!(url.scheme(), "http" | "https") && !url.authority().contains('@'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn load(text: &str) -> Result<Hosts, ImageError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        Hosts::load(file.path())
    }

    #[test]
    fn mirrors_have_their_own_paths_trust_and_credentials() {
        let hosts = load(
            r#"{"registries": {"docker.io": {"mirrors": ["a.test:5000", "http://b.test/v2/hub/"]},
                "a.test:5000": {"ca_file": "/ca.pem", "username": "mirror", "password": "p"}}}"#,
        );
        let pods = Auth::Basic { user: "pod".into(), password: "p".into() };
        let (mirrors, registry) = hosts.unwrap().endpoints(&crate::parse("nginx").unwrap(), &pods, &[]);
        let shown = |e: &Endpoint| format!("{}://{}{} {:?} {:?}", e.schemes.join("|"), e.host, e.path, e.trust, e.auth);
        assert_eq!(shown(&mirrors[0]), "https://a.test:5000/v2/library/nginx File(\"/ca.pem\") Basic(mirror)");
        assert_eq!(shown(&mirrors[1]), "http://b.test/v2/hub/library/nginx System Anonymous");
        assert_eq!(registry.host, "registry-1.docker.io");
        assert_eq!((registry.auth, registry.trust, registry.upstream), (pods, Trust::System, None));
    }

    #[test]
    fn a_mistake_is_named_without_showing_a_password() {
        for (host, wanted) in [
            (r#"{"mirror": []}"#, "unknown field `mirror`"),
            (r#"{"mirrors": ["https://u:987654@m.test"]}"#, "mirrors[0] of r.test"),
            (r#"{"password": 987654}"#, "wrong type at line 1"),
        ] {
            let error = load(&format!(r#"{{"registries": {{"r.test": {host}}}}}"#)).err().unwrap().to_string();
            assert!(error.contains(wanted) && !error.contains("987654"), "{error}");
        }
    }
}
