//! A provider's public keys.

use biscuit::Empty;
use biscuit::jwa::SignatureAlgorithm;
use biscuit::jwk::{AlgorithmParameters, JWK, PublicKeyUse};
use biscuit::jws::Secret;
use serde::Deserialize;
use serde_json::Value;

use crate::error::{InvalidToken, ProviderError};
use crate::provider::{self, Issuer, Provider};
use crate::token::UnverifiedToken;

/// A token without a key ID is tried with each.
const MAX_KEYS: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyType {
    Rsa,
    EllipticCurve,
}

/// What a token's header says about its signature.
pub(crate) struct Signature<'a> {
    token: &'a UnverifiedToken,
    algorithm: SignatureAlgorithm,
    key_type: KeyType,
    key_id: Option<String>,
}

impl<'a> Signature<'a> {
    /// Refuses `none` and the symmetric algorithms. Keys and URLs in the header are ignored.
    pub fn of(token: &'a UnverifiedToken) -> Result<Self, InvalidToken> {
        use SignatureAlgorithm::{ES256, ES384, PS256, PS384, PS512, RS256, RS384, RS512};
        let header = token.jws.unverified_header().map_err(|_| InvalidToken::Algorithm)?.registered;
        let key_type = match header.algorithm {
            RS256 | RS384 | RS512 | PS256 | PS384 | PS512 => KeyType::Rsa,
            ES256 | ES384 => KeyType::EllipticCurve,
            _ => return Err(InvalidToken::Algorithm),
        };
        if header.critical.is_some() {
            return Err(InvalidToken::CriticalExtension);
        }
        Ok(Self { token, algorithm: header.algorithm, key_type, key_id: header.key_id.filter(|id| !id.is_empty()) })
    }
}

struct Key {
    id: Option<String>,
    key_type: KeyType,
    public: Secret,
}

impl Key {
    /// `None` for a key that is not for signatures, or of an unsupported type. It must not hide the others.
    fn parse(jwk: Value) -> Option<Self> {
        let jwk: JWK<Empty> = serde_json::from_value(jwk).ok()?;
        if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
            return None;
        }
        let (key_type, public) = match &jwk.algorithm {
            AlgorithmParameters::RSA(key) => (KeyType::Rsa, key.jws_public_key_secret()),
            AlgorithmParameters::EllipticCurve(key) => (KeyType::EllipticCurve, key.jws_public_key_secret()),
            _ => return None,
        };
        Some(Self { id: jwk.common.key_id, key_type, public })
    }

    fn has_made(&self, signature: &Signature<'_>) -> bool {
        // The library panics if it is given an RSA key with another type's algorithm.
        self.key_type == signature.key_type
            && (signature.key_id.is_none() || signature.key_id == self.id)
            && signature.token.jws.decode(&self.public, signature.algorithm).is_ok()
    }
}

#[derive(Default)]
pub(crate) struct KeySet(Vec<Key>);

impl KeySet {
    /// Repeats discovery, because the keys' URL can change too.
    pub async fn fetch(issuer: &Issuer) -> Result<Self, ProviderError> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let provider = Provider::discover(issuer).await?;
        let url = provider::https_url(&provider.metadata.jwks_uri)?;
        let Document { keys } = provider::get(&provider.http, &url).await?;
        if keys.len() > MAX_KEYS {
            let cause = format!("it has {} keys, and the limit is {MAX_KEYS}", keys.len());
            return Err(ProviderError::Malformed { url: url.to_string(), cause });
        }
        Ok(Self(keys.into_iter().filter_map(Key::parse).collect()))
    }

    pub fn verifies(&self, signature: &Signature<'_>) -> bool {
        self.0.iter().any(|key| key.has_made(signature))
    }
}
