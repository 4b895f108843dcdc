//! Authentication by the ID tokens of the OpenID Connect provider in the cluster settings.

mod mapping;

use std::sync::{Arc, Mutex, PoisonError};

use trellis_model::k8s_openapi::api::core::v1::ConfigMap;
use trellis_model::settings::{Settings, oidc};
use trellis_oidc::{InvalidToken, Issuer, UnverifiedToken, Verifier, VerifyError};
use trellis_store::Store;

use super::claims::IdToken;
use super::token::invalid;
use super::user::{Token, User};
use crate::auth::Auth;
use crate::clock::now_seconds;
use crate::error::ApiError;
use crate::settings;
use crate::stored::stored;
use mapping::Mapping;

const CA_NAMESPACE: &str = "kube-system";
const CA_KEY: &str = "ca.crt";

/// The verifier of the current issuer. Another URL or CA discards it with its keys.
#[derive(Default)]
pub(super) struct VerifierCache(Mutex<Option<Verifier>>);

impl VerifierCache {
    fn get(&self, issuer: Issuer) -> Verifier {
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|verifier| *verifier.issuer() != issuer);
        cached.get_or_insert_with(|| Verifier::new(issuer)).clone()
    }
}

impl IdToken {
    pub fn check(&self, store: &Store) -> Result<(), ApiError> {
        if now_seconds() >= self.expires_at {
            return Err(invalid("it has expired"));
        }
        if settings::text(store, oidc::ISSUER_URL.name).as_ref() != Some(&self.issuer) {
            return Err(invalid("its issuer is no longer trusted"));
        }
        Ok(())
    }
}

impl Auth {
    /// The user of an ID token; `None` if the token does not name the configured issuer.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] with the reason; [`ApiError::Unavailable`] if this member lacks the issuer's keys.
    pub(crate) async fn oidc_user(&self, token: &str) -> Result<Option<User>, ApiError> {
        let url = settings::text(self.store(), oidc::ISSUER_URL.name).filter(|url| !url.is_empty());
        let Some(url) = url else { return Ok(None) };
        let token = match UnverifiedToken::parse(token) {
            Ok(token) if token.names_issuer(&url) => token,
            Err(error @ InvalidToken::TooLong) => return Err(invalid(&error.to_string())),
            _ => return Ok(None),
        };
        // Boxed, so that the futures of all other requests stay small.
        Box::pin(self.verify_id_token(token)).await.map(Some)
    }

    async fn verify_id_token(&self, token: UnverifiedToken) -> Result<User, ApiError> {
        let settings = settings::read(self.store());
        let url = settings.get(&oidc::ISSUER_URL);
        let verifier = self.oidc_verifier.get(Issuer::new(url.clone(), issuer_ca(self.store(), &settings)?));
        let audiences = settings.get(&oidc::CLIENT_ID);
        let claims = verifier.verify(&token, &audiences).await.map_err(|error| match error {
            // Not Unauthenticated: the client must keep its token, and another member may have the keys.
            VerifyError::Unavailable(_) => ApiError::Unavailable { why: error.to_string(), leader: None },
            _ => invalid(&error.to_string()),
        })?;
        let info = Mapping::new(&settings).user(&claims.all).map_err(|error| invalid(&error.to_string()))?;
        let token = Token::Oidc(Arc::new(IdToken { issuer: url, expires_at: claims.expires_at }));
        Ok(User { token: Some(token), ..User::new(info) })
    }
}

/// A missing ConfigMap is an error, and never widens the trust to the system's CAs.
fn issuer_ca(store: &Store, settings: &Settings) -> Result<Option<String>, ApiError> {
    let name = settings.get(&oidc::CA_CONFIG_MAP);
    if name.is_empty() {
        return Ok(None);
    }
    let config_map = stored::<ConfigMap>(store, CA_NAMESPACE, &name)?;
    let pem = config_map.and_then(|config_map| config_map.data?.remove(CA_KEY));
    pem.map(Some).ok_or_else(|| ApiError::Unavailable {
        why: format!("oidc-ca-configmap needs the ConfigMap {CA_NAMESPACE}/{name} with the key {CA_KEY}"),
        leader: None,
    })
}

/// Refuses a combination of settings with which no user could log in.
///
/// # Errors
/// [`ApiError::BadRequest`].
pub fn check_settings(store: &Store, settings: &Settings) -> Result<(), ApiError> {
    if settings.get(&oidc::ISSUER_URL).is_empty() {
        return Ok(());
    }
    if settings.get(&oidc::CLIENT_ID).is_empty() {
        return Err(ApiError::BadRequest("oidc-issuer-url needs oidc-client-id".into()));
    }
    issuer_ca(store, settings).map(drop).map_err(|error| ApiError::BadRequest(error.to_string()))
}
