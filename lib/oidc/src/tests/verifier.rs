use std::time::Duration;

use serde_json::{Value, json};
use trellis_test_support::oidc::{CLIENT_ID, DISCOVERY, Provider, now};

use super::issuer;
use crate::verifier::Timing;
use crate::{InvalidToken, Issuer, ProviderError, UnverifiedToken, Verifier, VerifyError};

const QUICK: Timing = Timing { interval: Duration::ZERO, backoff: Duration::ZERO, ..Timing::DEFAULT };

async fn start(timing: Timing) -> (Provider, Verifier) {
    let provider = Provider::start().await;
    let verifier = Verifier::with_timing(issuer(&provider), timing);
    (provider, verifier)
}

async fn verify(verifier: &Verifier, token: &str) -> Result<(), VerifyError> {
    verifier.verify(&UnverifiedToken::parse(token)?, &[CLIENT_ID.to_owned()]).await.map(drop)
}

#[tokio::test]
async fn the_registered_claims_are_checked() {
    let (provider, verifier) = start(QUICK).await;
    for (claims, expected) in [
        (json!({}), Ok(())),
        (json!({"aud": ["other", CLIENT_ID], "nbf": now() + 30, "exp": 1e30}), Ok(())),
        (json!({"aud": "other"}), Err(InvalidToken::Audience)),
        (json!({"aud": []}), Err(InvalidToken::Audience)),
        (json!({"aud": null}), Err(InvalidToken::Claim("aud"))),
        (json!({"iss": format!("{}/", provider.url)}), Err(InvalidToken::Issuer)),
        (json!({"exp": now()}), Err(InvalidToken::Expired)),
        (json!({"exp": null}), Err(InvalidToken::Claim("exp"))),
        (json!({"nbf": now() + 3000}), Err(InvalidToken::NotValidYet)),
        (json!({"nbf": "soon"}), Err(InvalidToken::Claim("nbf"))),
        (json!({"name": "x".repeat(32 * 1024)}), Err(InvalidToken::TooLong)),
    ] {
        let result = verify(&verifier, &provider.token(claims.clone())).await;
        assert_eq!(result, expected.map_err(VerifyError::Invalid), "{claims}");
    }
    for token in ["", "..", "a.b.c", "é.é.é"] {
        assert_eq!(verify(&verifier, token).await, Err(InvalidToken::Malformed.into()));
    }
    assert_eq!(provider.state().count("/keys"), 1);
}

#[tokio::test]
async fn the_signature_must_be_that_of_a_published_key_of_its_type() {
    let (provider, verifier) = start(QUICK).await;
    let rsa = json!({"kty": "RSA", "kid": "rsa", "n": "_".repeat(344), "e": "AQAB"});
    let keys = json!({"keys": [{"kty": "unknown"}, {"kty": "oct", "k": "AQAB"}, rsa, provider.state().jwk()]});
    provider.state().responses.insert("/keys", (200, keys));
    for (header, expected) in [
        (json!({"alg": "ES256"}), Ok(())),
        (json!({"alg": "ES256", "kid": "rsa"}), Err(InvalidToken::Signature)),
        (json!({"alg": "RS256"}), Err(InvalidToken::Signature)),
        (json!({"alg": "ES384"}), Err(InvalidToken::Signature)),
        (json!({"alg": "HS256"}), Err(InvalidToken::Algorithm)),
        (json!({"alg": "none"}), Err(InvalidToken::Algorithm)),
        (json!({}), Err(InvalidToken::Algorithm)),
        (json!({"alg": "ES256", "crit": ["b64"]}), Err(InvalidToken::CriticalExtension)),
    ] {
        let token = provider.state().sign(&header, json!({}));
        assert_eq!(verify(&verifier, &token).await, expected.map_err(VerifyError::Invalid), "{header}");
    }
    let [jane, joe] = ["jane", "joe"].map(|name| provider.token(json!({"sub": name})));
    let mixed = format!("{}.{}", joe.rsplit_once('.').unwrap().0, jane.rsplit_once('.').unwrap().1);
    assert_eq!(verify(&verifier, &mixed).await, Err(InvalidToken::Signature.into()));
}

#[tokio::test]
async fn a_new_key_is_fetched_once_for_concurrent_requests() {
    let (provider, verifier) = start(Timing::DEFAULT).await;
    verify(&verifier, &provider.token(json!({}))).await.unwrap();
    provider.rotate();
    let token = provider.token(json!({}));
    let check = || verify(&verifier, &token);
    assert_eq!(tokio::join!(check(), check(), check()), (Ok(()), Ok(()), Ok(())));
    assert_eq!(provider.state().count("/keys"), 2);
}

#[tokio::test]
async fn old_keys_outlast_an_outage_but_not_their_withdrawal() {
    let (provider, verifier) = start(Timing { max_age: Duration::ZERO, ..QUICK }).await;
    let old = provider.token(json!({}));
    verify(&verifier, &old).await.unwrap();
    provider.state().responses.insert(DISCOVERY, (503, Value::Null));
    provider.rotate();
    let new = provider.token(json!({}));
    verify(&verifier, &old).await.unwrap();
    assert!(matches!(verify(&verifier, &new).await, Err(VerifyError::Unavailable(_))));
    provider.state().responses.clear();
    assert_eq!(verify(&verifier, &old).await, Err(InvalidToken::Signature.into()));
    verify(&verifier, &new).await.unwrap();
}

#[tokio::test]
async fn a_hanging_issuer_times_out_and_is_not_asked_again_at_once() {
    let (provider, verifier) = start(Timing { backoff: Duration::MAX, ..QUICK }).await;
    provider.state().hangs = true;
    for _ in 0..3 {
        let result = verify(&verifier, &provider.token(json!({}))).await;
        assert!(matches!(result, Err(VerifyError::Unavailable(ProviderError::Timeout(_)))), "{result:?}");
    }
    assert_eq!(provider.state().count(DISCOVERY), 1);
}

#[tokio::test]
async fn a_bad_response_or_certificate_is_named() {
    let (provider, verifier) = start(QUICK).await;
    let (token, url) = (provider.token(json!({})), &provider.url);
    for (path, response, cause) in [
        (DISCOVERY, (200, json!({"issuer": format!("{url}/"), "jwks_uri": url})), "must match exactly"),
        (DISCOVERY, (200, json!({"issuer": url, "jwks_uri": url.replace("https", "http")})), "not an https URL"),
        (DISCOVERY, (302, Value::Null), "status 302"),
        ("/keys", (200, json!({})), "missing field `keys`"),
        ("/keys", (200, json!({"keys": vec![0; 101]})), "the limit is 100"),
        ("/keys", (200, json!("x".repeat(1 << 20))), "larger than the limit"),
    ] {
        provider.state().responses = [(path, response)].into();
        let error = verify(&verifier, &token).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    for (ca, cause) in [(Provider::start().await.ca, "invalid peer certificate"), (String::new(), "no valid PEM")] {
        let error = verify(&Verifier::new(Issuer::new(url.clone(), Some(ca))), &token).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
