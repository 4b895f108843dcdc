//! Answers a registry's `WWW-Authenticate` challenge with the password or a token.

use std::collections::{BTreeSet, HashMap};

use oci_client::errors::OciDistributionError as Error;
use reqwest::{
    Method, StatusCode,
    header::{CONTENT_TYPE, HeaderMap, HeaderValue, WWW_AUTHENTICATE},
};

use super::{Query, Remote, RemoteError, beginning, origin, parsed, whole};
use crate::{rate_limit::Quota, registry};

/// Tokens have one or two kilobytes, with many claims some ten.
const TOKEN_MAX_BYTES: u64 = 1 << 20;

impl Remote {
    /// What to show to a host that asks so; `None` when there is nothing to show.
    pub(super) async fn answer(&self, asking: &str, asked: &HeaderMap) -> Result<Option<HeaderValue>, RemoteError> {
        let texts = asked.get_all(WWW_AUTHENTICATE).iter().filter_map(|h| h.to_str().ok());
        let challenges: Vec<_> = texts.flat_map(|t| http_auth::parse_challenges(t).unwrap_or_default()).collect();
        let by = |scheme: &str| challenges.iter().find(|c| c.scheme.eq_ignore_ascii_case(scheme));
        // To another registry that this one sends on to, the user is nobody.
        let own = asking == self.origin;
        let password = self.password.as_ref().filter(|_| own);
        if let Some(bearer) = by("Bearer") {
            let param = |name: &str| {
                let found = bearer.params.iter().find(|(n, _)| n.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.to_unescaped())
            };
            let realm = param("realm").unwrap_or_default();
            let service = param("service");
            let named = param("scope").unwrap_or_default();
            let usual = format!("repository:{}:pull", self.repository);
            let mut scopes: BTreeSet<&str> = named.split_whitespace().collect();
            // At another registry the repository may have another name, which only that one knows.
            if own || scopes.is_empty() {
                scopes.insert(&usual);
            }
            return match self.until_whole(|| self.token(&realm, service.as_deref(), &scopes, own)).await {
                // Says nothing about the user's credentials, which it has not seen.
                Err(RemoteError::Registry(Error::AuthenticationFailure(_))) if !own => Ok(None),
                shown => shown.map(Some),
            };
        }
        Ok(password.filter(|_| by("Basic").is_some()).cloned())
    }

    /// Asks the token server that a registry names.
    async fn token(
        &self,
        realm: &str,
        service: Option<&str>,
        scopes: &BTreeSet<&str>,
        own: bool,
    ) -> Result<HeaderValue, RemoteError> {
        let mut url = parsed(realm)?;
        let (password, refresh_token) =
            (self.password.as_ref().filter(|_| own), self.refresh_token.as_ref().filter(|_| own));
        if (password.is_some() || refresh_token.is_some()) && self.verified && url.scheme() != "https" {
            let why = format!("refusing to send credentials over plain HTTP to {realm}");
            return Err(Error::AuthenticationFailure(why).into());
        }
        let realm = url.clone();
        for scope in scopes {
            url.query_pairs_mut().append_pair("scope", scope);
        }
        if let Some(service) = service {
            url.query_pairs_mut().append_pair("service", service);
        }
        let response = if let Some(token) = refresh_token {
            // The same parameters, as a form. No redirect is followed: it would carry the token elsewhere.
            let grant = [("grant_type", "refresh_token"), ("client_id", "trellis"), ("refresh_token", token.as_str())];
            url.query_pairs_mut().extend_pairs(grant);
            let request = self.http.post(realm).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            self.send_with_retries(request.body(url.query().unwrap_or_default().to_owned()).build()?, Quota::Requests)
                .await?
        } else {
            let shown: HashMap<_, _> = password.map(|password| (origin(&url), password.clone())).into_iter().collect();
            self.follow(&Query::new(Method::GET, Quota::Requests, "*/*"), url, &shown).await?
        };
        let status = response.status();
        if status != StatusCode::OK {
            return Err(RemoteError::with_status(
                status,
                registry::no_token(status.as_u16(), beginning(response).await),
            ));
        }
        let bytes = whole(response, TOKEN_MAX_BYTES).await.map_err(|e| match e {
            RemoteError::TooLong { .. } => Error::RegistryTokenDecodeError(format!("the answer is {e}")).into(),
            other => other,
        })?;
        let answer: serde_json::Value =
            serde_json::from_slice(&bytes).map_err(|e| Error::RegistryTokenDecodeError(e.to_string()))?;
        let token = answer["token"].as_str().or_else(|| answer["access_token"].as_str());
        let shown = token.and_then(|t| HeaderValue::from_str(&format!("Bearer {t}")).ok());
        let mut shown = shown.ok_or_else(|| Error::RegistryTokenDecodeError("the response contains none".into()))?;
        shown.set_sensitive(true);
        Ok(shown)
    }
}
