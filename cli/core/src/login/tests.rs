#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use trellis_oidc::Issuer;
use trellis_oidc::login::Registration;
use trellis_test_support::oidc::{CLIENT_ID, Provider};

use super::*;
use crate::error::CliError;

async fn expired_login(dir: &Path, provider: &Provider, refresh_token: Option<&str>) -> Slot {
    let slot = Slot::new(&dir.join("config.json"), "work");
    let issuer = Issuer::new(provider.url.clone(), Some(provider.ca.clone()));
    let tokens = json!({"id_token": "old", "expires_at": 1, "refresh_token": refresh_token});
    let login = Login {
        registration: Registration::new(issuer, CLIENT_ID.into()),
        flow: Flow::default(),
        tokens: serde_json::from_value(tokens).unwrap(),
    };
    slot.lock().await.unwrap().write(Some(login)).unwrap();
    slot
}

#[tokio::test]
async fn concurrent_calls_refresh_once_and_store_the_new_tokens_privately() {
    let (dir, provider) = (tempfile::tempdir().unwrap(), Provider::start().await);
    provider.state().refresh_token = Some("first".into());
    let slot = expired_login(dir.path(), &provider, Some("first")).await;
    let tokens = futures::future::try_join_all((0..4).map(|_| slot.token())).await.unwrap();
    let stored = slot.read().unwrap().unwrap().tokens.unwrap();
    assert_eq!(tokens, vec![stored.id_token; 4]);
    assert_eq!(provider.state().count("/token"), 1);
    assert_eq!(stored.refresh_token, provider.state().refresh_token);
    assert_eq!(dir.path().join("config.json.logins").metadata().unwrap().permissions().mode() & 0o077, 0);
}

#[tokio::test]
async fn a_login_that_cannot_be_refreshed_names_the_remedy() {
    let (dir, provider) = (tempfile::tempdir().unwrap(), Provider::start().await);
    for (refresh_token, cause) in [(None, "has expired"), (Some("revoked"), "invalid_grant")] {
        let slot = expired_login(dir.path(), &provider, refresh_token).await;
        let text = CliError::from(slot.token().await.unwrap_err()).to_string();
        assert!(text.starts_with("error: ") && text.contains(cause) && text.contains("trellis auth login"), "{text}");
    }
}
