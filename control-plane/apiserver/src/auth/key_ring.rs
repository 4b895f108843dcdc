//! The keys that sign ServiceAccount tokens with ES256, and their public form, a JSON Web Key Set.
//!
//! The ring is one sealed record in the system keyspace. The member that first needs it creates it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use trellis_proto::pki;
use trellis_store::{Command, Op, SysWhen};

use super::Auth;
use super::secret_token::SecretClaims;
use super::token::Claims;
use crate::clock::now_millis;
use crate::error::ApiError;
use crate::names;
use crate::rotation::Step;
use crate::seal::Sealer;

const FORMAT_VERSION: u32 = 1;
const ALGORITHM: &signature::EcdsaSigningAlgorithm = &signature::ECDSA_P256_SHA256_FIXED_SIGNING;
/// The DER of a SubjectPublicKeyInfo for P-256, up to the point.
const PUBLIC_KEY_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
const COORDINATE_BYTES: usize = 32;
/// A signature costs about as much to verify as a whole read request, so verified tokens are remembered.
const MAX_VERIFIED_TOKENS: usize = 1024;

#[derive(Debug, thiserror::Error)]
enum KeyRingError {
    #[error(transparent)]
    Sealed(#[from] pki::PkiError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("they have format version {0}, but this program reads version {FORMAT_VERSION}; upgrade it")]
    Version(u32),
    #[error("a key is missing, or is not a P-256 private key")]
    Key,
    #[error("the system's random number generator failed")]
    Random,
}

impl From<KeyRingError> for ApiError {
    fn from(error: KeyRingError) -> Self {
        Self::Internal(format!("cannot use the token signing keys: {error}"))
    }
}

/// The stored form, before it is sealed.
#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    /// PKCS #8 in base64. The last one signs, and all verify.
    keys: Vec<String>,
    /// Set by the first rotation.
    #[serde(default)]
    hs256_retired: bool,
}

impl Record {
    fn generate_key() -> Result<String, KeyRingError> {
        let key = EcdsaKeyPair::generate_pkcs8(ALGORITHM, &SystemRandom::new()).map_err(|_| KeyRingError::Random)?;
        Ok(pki::base64(key.as_ref()))
    }

    fn open(sealer: &Sealer, sealed: &[u8]) -> Result<Self, KeyRingError> {
        let plain = pki::open(&sealer.key_of(sealed), names::TOKEN_KEYS.as_bytes(), sealed)?;
        let record: Self = serde_json::from_slice(&plain)?;
        if record.version != FORMAT_VERSION {
            return Err(KeyRingError::Version(record.version));
        }
        Ok(record)
    }

    fn seal(&self, sealer: &Sealer) -> Result<Vec<u8>, KeyRingError> {
        Ok(pki::seal(&sealer.key(), names::TOKEN_KEYS.as_bytes(), &serde_json::to_vec(self)?))
    }
}

struct SigningKey {
    /// The SHA-256 of the public key, as in Kubernetes.
    id: String,
    /// The encoded header of its tokens.
    header: String,
    pair: EcdsaKeyPair,
}

impl SigningKey {
    fn from_pkcs8(der: &[u8]) -> Result<Self, KeyRingError> {
        let pair = EcdsaKeyPair::from_pkcs8(ALGORITHM, der, &SystemRandom::new()).map_err(|_| KeyRingError::Key)?;
        let digest = Sha256::new().chain_update(PUBLIC_KEY_PREFIX).chain_update(pair.public_key()).finalize();
        let id = URL_SAFE_NO_PAD.encode(digest);
        let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"ES256","kid":"{id}","typ":"JWT"}}"#));
        Ok(Self { id, header, pair })
    }

    fn json_web_key(&self) -> Value {
        // An uncompressed point: the byte 4, then both coordinates.
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(COORDINATE_BYTES);
        let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
        json!({"use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": "ES256", "x": x, "y": y})
    }
}

pub(crate) struct KeyRing {
    keys: Vec<SigningKey>,
    pub(super) hs256_retired: bool,
    /// By the SHA-256 of the token. Expiry and bound objects are not part of what is remembered.
    verified: Mutex<HashMap<[u8; 32], Arc<Claims>>>,
}

impl KeyRing {
    fn open(sealer: &Sealer, sealed: &[u8]) -> Result<Self, KeyRingError> {
        let record = Record::open(sealer, sealed)?;
        let keys = record.keys.iter().map(|key| SigningKey::from_pkcs8(&pki::from_base64(key)?));
        Ok(Self {
            keys: keys.collect::<Result<_, _>>()?,
            hs256_retired: record.hs256_retired,
            verified: Mutex::default(),
        })
    }

    /// A token with this encoded payload.
    pub(super) fn sign(&self, payload: &str) -> Result<String, ApiError> {
        let key = self.keys.last().ok_or(KeyRingError::Key)?;
        let signed = format!("{}.{payload}", key.header);
        let signature = key.pair.sign(&SystemRandom::new(), signed.as_bytes()).map_err(|_| KeyRingError::Random)?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    pub(super) fn has_key_of(&self, token: &str) -> bool {
        token.split_once('.').is_some_and(|(header, _)| self.keys.iter().any(|key| key.header == header))
    }

    /// The claims of a token that one of the keys has signed. The header only selects the key, which has one algorithm;
    /// nothing is parsed before the signature is verified.
    pub(super) fn verify(&self, token: &str) -> Option<Arc<Claims>> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, payload) = signed.split_once('.')?;
        let key = self.keys.iter().find(|key| key.header == header)?;
        let digest: [u8; 32] = Sha256::digest(token).into();
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(claims) = verified().get(&digest) {
            return Some(Arc::clone(claims));
        }
        let public_key = UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, key.pair.public_key());
        public_key.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
        let claims = Arc::new(match serde_json::from_slice::<Claims>(&URL_SAFE_NO_PAD.decode(payload).ok()?) {
            Ok(claims) => claims,
            Err(_) => SecretClaims::read(token)?.into_claims(digest),
        });
        let mut verified = verified();
        if verified.len() >= MAX_VERIFIED_TOKENS {
            verified.clear();
        }
        verified.insert(digest, Arc::clone(&claims));
        Some(claims)
    }
}

/// The opened ring, with the revision of its record.
#[derive(Default)]
pub(super) struct KeyRingCache(Mutex<Option<(u64, Arc<KeyRing>)>>);

impl Auth {
    /// The ring in the local replica.
    pub(super) fn key_ring(&self) -> Result<Option<Arc<KeyRing>>, ApiError> {
        let Some(record) = self.store().sys_get(names::TOKEN_KEYS) else { return Ok(None) };
        let mut cached = self.key_ring.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, ring)) = cached.as_ref().filter(|(revision, _)| *revision == record.revision) {
            return Ok(Some(Arc::clone(ring)));
        }
        let ring = Arc::new(KeyRing::open(&self.sealer, &record.value)?);
        *cached = Some((record.revision, Arc::clone(&ring)));
        Ok(Some(ring))
    }

    /// The ring, created if there is none yet.
    pub(crate) async fn ensure_key_ring(&self) -> Result<Arc<KeyRing>, ApiError> {
        if let Some(ring) = self.key_ring()? {
            return Ok(ring);
        }
        let record = Record { version: FORMAT_VERSION, keys: vec![Record::generate_key()?], hs256_retired: false };
        let value = record.seal(&self.sealer)?.into();
        let put = Op::SysPut { key: names::TOKEN_KEYS.to_owned(), when: SysWhen::Absent, value };
        // If another member was faster, the put fails, and that member's ring has been applied here too.
        let outcome = self.backend.propose(Command::new(now_millis(), vec![put])).await?;
        let ring = self.key_ring()?;
        let failed = || ApiError::Internal(format!("cannot store the token signing keys: {outcome:?}"));
        ring.ok_or_else(failed)
    }

    /// The write that begins a step of the token key's rotation.
    ///
    /// # Errors
    /// [`ApiError::Internal`] if the ring is missing or cannot be decrypted.
    pub fn rotate_key_ring(&self, step: Step) -> Result<Op, ApiError> {
        let sealer = &self.sealer;
        let stored = self.store().sys_get(names::TOKEN_KEYS).ok_or(KeyRingError::Key)?;
        let mut record = Record::open(sealer, &stored.value)?;
        match step {
            Step::Distribute => record.keys.insert(0, Record::generate_key()?),
            Step::Switch => record.keys.reverse(),
            Step::Reencrypt | Step::Retire => {
                record.keys = record.keys.pop().into_iter().collect();
                record.hs256_retired = true;
            }
        }
        let when = SysWhen::Revision(stored.revision);
        Ok(Op::SysPut { key: names::TOKEN_KEYS.to_owned(), when, value: record.seal(sealer)?.into() })
    }

    /// The encoded header of the tokens that are signed now; `None` without a ring.
    ///
    /// # Errors
    /// [`ApiError::Internal`] if the ring cannot be decrypted.
    pub fn token_header(&self) -> Result<Option<String>, ApiError> {
        Ok(self.key_ring()?.and_then(|ring| Some(ring.keys.last()?.header.clone())))
    }

    /// The public keys of ServiceAccount tokens as a JSON Web Key Set.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] if the keys must be created and there is no quorum.
    pub async fn token_key_set(&self) -> Result<Value, ApiError> {
        let ring = self.ensure_key_ring().await?;
        Ok(json!({"keys": ring.keys.iter().map(SigningKey::json_web_key).collect::<Vec<_>>()}))
    }
}
