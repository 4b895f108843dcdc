//! Contexts that authenticate with OpenID Connect instead of a certificate.

mod flow;
mod store;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use flow::Flow;
use futures::future::BoxFuture;
pub use store::{Login, Slot};
use tonic::Status;
use trellis_oidc::login::{Client, Tokens};
use trellis_proto::client::{ClusterContext, Connection, ContextError, TokenSource};
use trellis_proto::tls::ClientTls;

pub use crate::error::LoginError;

/// A token is refreshed this long before it expires, so that it is still valid when it arrives.
pub const REFRESH_MARGIN: Duration = Duration::from_secs(15);

/// Whether the context authenticates with a login instead of a certificate.
pub fn is_used_by(context: &ClusterContext) -> bool {
    context.certificate.is_empty()
}

/// A connection with the context's certificate or login. `config` is the file that has the context.
pub fn connect(config: &Path, name: &str, context: &ClusterContext) -> Result<Connection, ContextError> {
    if is_used_by(context) { connect_with(name, context, Slot::new(config, name)) } else { context.connect(name) }
}

/// A connection that takes its tokens from `tokens`.
pub fn connect_with(
    name: &str,
    context: &ClusterContext,
    tokens: impl TokenSource + 'static,
) -> Result<Connection, ContextError> {
    let tls = ClientTls::with_tokens(&context.ca, Arc::new(tokens));
    let tls = tls.map_err(|source| ContextError::Tls { name: name.to_owned(), source })?;
    Ok(Connection::new(context.endpoints.clone(), tls))
}

/// The stored tokens, refreshed if they are about to expire.
pub async fn valid_tokens(slot: Slot) -> Result<Tokens, LoginError> {
    let stored = slot.read()?.and_then(|login| login.tokens);
    if let Some(tokens) = stored.filter(|tokens| tokens.remaining() > REFRESH_MARGIN) {
        return Ok(tokens);
    }
    // Providers end a session whose refresh token is used twice, so concurrent commands take turns.
    let locked = slot.lock().await?;
    let logged_out = || LoginError::LoggedOut(slot.context.clone());
    let mut login = slot.read()?.ok_or_else(logged_out)?;
    let old = login.tokens.take().ok_or_else(logged_out)?;
    if old.remaining() > REFRESH_MARGIN {
        return Ok(old);
    }
    let refreshed = match &old.refresh_token {
        Some(token) => {
            let refresh = async { Client::discover(&login.registration).await?.refresh(token).await };
            refresh.await.map_err(|error| LoginError::Refresh(slot.context.clone(), Box::new(error)))
        }
        None => Err(LoginError::Expired(slot.context.clone())),
    };
    match refreshed {
        Ok(new) => {
            locked.write(Some(Login { tokens: Some(new.clone()), ..login }))?;
            Ok(new)
        }
        Err(error) if old.remaining().is_zero() => Err(error),
        Err(_) => Ok(old),
    }
}

impl TokenSource for Slot {
    fn token(&self) -> BoxFuture<'_, Result<String, Status>> {
        // A task, so that a cancelled call does not lose the new refresh token.
        let task = tokio::spawn(valid_tokens(self.clone()));
        Box::pin(async move {
            let tokens = task.await.map_err(|error| Status::internal(error.to_string()))??;
            Ok(tokens.id_token)
        })
    }
}
