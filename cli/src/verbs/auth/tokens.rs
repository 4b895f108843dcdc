//! `auth credential` and `auth logout`, which use and delete the tokens of a login.

use std::io::IsTerminal as _;

use jiff::Timestamp;
use serde_json::json;
use trellis_oidc::login::Client;
use trellis_proto::client::Contexts;

use crate::error::CliError;
use crate::global::Global;
use crate::kubeconfig::EXEC_API_VERSION;
use crate::login::{self, Login, LoginError, REFRESH_MARGIN, Slot};
use crate::output;

pub(super) fn selected_login(global: &Global) -> Result<(Slot, Login), CliError> {
    let path = global.config.clone().unwrap_or_else(Contexts::default_path);
    let all = Contexts::load(&path)?;
    let (name, context) = all.pick(global.context.as_deref().filter(|name| !name.is_empty()), &path)?;
    let slot = Slot::new(&path, name);
    match slot.read()? {
        Some(stored) if login::is_used_by(context) => Ok((slot, stored)),
        _ => Err(CliError::Local(format!(
            "context {name:?} has no OpenID Connect login; run `trellis auth login --issuer-url=URL --client-id=ID`"
        ))),
    }
}

pub(super) async fn print_credential(global: &Global) -> Result<(), CliError> {
    let (slot, stored) = selected_login(global)?;
    let tokens = match login::valid_tokens(slot.clone()).await {
        // kubectl passes its standard input on only if a user can respond.
        Err(LoginError::Expired(_) | LoginError::Refresh(..)) if std::io::stdin().is_terminal() => {
            let tokens = stored.flow.run(&stored.registration).await.map_err(CliError::local)?;
            slot.lock().await?.write(Some(Login { tokens: Some(tokens.clone()), ..stored }))?;
            tokens
        }
        result => result?,
    };
    let renew_at = Timestamp::from_second(tokens.expires_at - REFRESH_MARGIN.as_secs().cast_signed()).ok();
    output::print_secret(&output::json_text(&json!({
        "apiVersion": EXEC_API_VERSION,
        "kind": "ExecCredential",
        "status": {"token": tokens.id_token, "expirationTimestamp": renew_at},
    })))
}

pub(super) async fn log_out(global: &Global) -> Result<(), CliError> {
    let (slot, stored) = selected_login(global)?;
    let locked = slot.lock().await?;
    // Another command may have refreshed it before the lock was free.
    let mut stored = slot.read()?.unwrap_or(stored);
    let refresh_token = stored.tokens.take().and_then(|tokens| tokens.refresh_token);
    locked.write(Some(stored.clone()))?;
    drop(locked);
    if let Some(token) = refresh_token {
        let revoke = async { Client::discover(&stored.registration).await?.revoke(&token).await };
        if let Err(error) = revoke.await {
            eprintln!("Warning: the refresh token was deleted, but not revoked: {error}");
        }
    }
    output::print(&format!("Logged out of context {:?}.\n", slot.context))
}
