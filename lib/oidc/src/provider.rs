//! Discovery, and bounded HTTPS requests to a provider.

use std::time::Duration;

use reqwest::{Certificate, Client, RequestBuilder, header, redirect};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use url::{Host, Url};

use crate::error::{ProviderError, excerpt};

/// For a whole request, from the name lookup to the end of the response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Where a provider is, and how it is authenticated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Issuer {
    /// Exactly as in the claim `iss`.
    pub url: String,
    /// PEM certificates that replace the system's CAs.
    pub ca: Option<String>,
}

impl Issuer {
    /// Nothing is checked before the first request.
    pub fn new(url: String, ca: Option<String>) -> Self {
        Self { url, ca }
    }
}

/// The discovery document.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    issuer: String,
    pub jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub revocation_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
    pub token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Debug)]
pub(crate) struct Provider {
    pub http: Client,
    pub metadata: Metadata,
}

impl Provider {
    pub async fn discover(issuer: &Issuer) -> Result<Self, ProviderError> {
        let url = https_url(&format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/')))?;
        // Loading the system's CAs reads files.
        let (target, ca) = (url.clone(), issuer.ca.clone());
        let built = tokio::task::spawn_blocking(move || http_client(&target, ca.as_deref())).await;
        let http = built.map_err(|error| connection_failed(&url, &error))??;
        let metadata: Metadata = get(&http, &url).await?;
        if metadata.issuer != issuer.url {
            return Err(ProviderError::OtherIssuer {
                configured: issuer.url.clone(),
                reported: excerpt(&metadata.issuer),
            });
        }
        Ok(Self { http, metadata })
    }
}

fn http_client(url: &Url, ca: Option<&str>) -> Result<Client, ProviderError> {
    drop(rustls::crypto::ring::default_provider().install_default());
    let mut builder = Client::builder().user_agent("trellis").timeout(TIMEOUT).redirect(redirect::Policy::none());
    if let Some(pem) = ca {
        let roots = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
        if roots.is_empty() {
            return Err(ProviderError::InvalidCa);
        }
        builder = builder.tls_certs_only(roots);
    }
    if loopback_address(url).is_some() {
        builder = builder.no_proxy();
    }
    builder.build().map_err(|error| connection_failed(url, &error))
}

pub(crate) fn loopback_address(url: &Url) -> Option<std::net::IpAddr> {
    let address: std::net::IpAddr = match url.host()? {
        Host::Domain("localhost") => std::net::Ipv4Addr::LOCALHOST.into(),
        Host::Domain(_) => return None,
        Host::Ipv4(address) => address.into(),
        Host::Ipv6(address) => address.into(),
    };
    address.is_loopback().then_some(address)
}

pub(crate) fn https_url(text: &str) -> Result<Url, ProviderError> {
    Url::parse(text).ok().filter(|url| url.scheme() == "https").ok_or_else(|| ProviderError::NotHttps(excerpt(text)))
}

pub(crate) async fn get<T: DeserializeOwned>(http: &Client, url: &Url) -> Result<T, ProviderError> {
    decode(url, &send(url, http.get(url.clone())).await?)
}

/// The body of a successful response.
pub(crate) async fn send(url: &Url, request: RequestBuilder) -> Result<Vec<u8>, ProviderError> {
    #[derive(Deserialize)]
    struct Refusal {
        error: String,
        error_description: Option<String>,
    }
    let failed = |error: reqwest::Error| match error.is_timeout() {
        true => ProviderError::Timeout(url.to_string()),
        false => connection_failed(url, &error),
    };
    let mut response = request.header(header::ACCEPT, "application/json, */*").send().await.map_err(failed)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(ProviderError::TooLarge(url.to_string()));
        }
        body.extend_from_slice(&chunk);
    }
    let status = response.status();
    if status.is_success() {
        return Ok(body);
    }
    Err(match serde_json::from_slice::<Refusal>(&body) {
        Ok(refusal) if status.is_client_error() => ProviderError::Refused {
            code: excerpt(&refusal.error),
            description: excerpt(&refusal.error_description.unwrap_or_default()),
        },
        _ => ProviderError::Status { url: url.to_string(), status: status.as_u16() },
    })
}

pub(crate) fn decode<T: DeserializeOwned>(url: &Url, body: &[u8]) -> Result<T, ProviderError> {
    serde_json::from_slice(body)
        .map_err(|error| ProviderError::Malformed { url: url.to_string(), cause: excerpt(&error.to_string()) })
}

fn connection_failed(url: &Url, mut error: &dyn std::error::Error) -> ProviderError {
    while let Some(source) = error.source() {
        error = source;
    }
    let mut cause = error.to_string();
    // rustls has no variant of its own for this.
    if cause.contains("CaUsedAsEndEntity") {
        cause = "it serves a CA's certificate; reissue it with basicConstraints=CA:FALSE".to_owned();
    }
    ProviderError::Connection { url: url.to_string(), cause }
}
