//! The agent's part in key rotations: Pods get the new CA bundle and new tokens without a restart.
use std::{
    convert::Infallible,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::watch;
use trellis_proto::{
    api::NodeKeys,
    client::Connection,
    identity::Identity,
    rotation::{self, ApplyKeys},
    tls::Credentials,
};

/// A Pod whose token cannot be issued, because its ServiceAccount is gone for example, delays a rotation only this long.
const PROJECT_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);

/// What Pods' volumes must show. A Pod holds the `Arc` of the version that its volumes show.
#[derive(Debug, PartialEq, Eq)]
pub struct Projected {
    /// The trusted CAs, PEM.
    pub ca_bundle: String,
    /// The encoded header of current tokens; empty if it is not known.
    pub token_header: String,
}

/// The current version, starting from the agent's files.
pub fn channel(credentials: &Credentials) -> watch::Sender<Arc<Projected>> {
    watch::Sender::new(Arc::new(Projected { ca_bundle: credentials.ca_pem().to_owned(), token_header: String::new() }))
}

/// Takes part in key rotations. Never returns.
pub(crate) async fn follow(
    conn: Connection,
    credentials: Arc<Credentials>,
    node: String,
    pods: watch::Sender<Arc<Projected>>,
) {
    rotation::follow(&conn, &credentials, &Identity::Agent(node), Pods(pods)).await;
}

struct Pods(watch::Sender<Arc<Projected>>);

impl ApplyKeys for Pods {
    type Error = Infallible;

    async fn apply(&mut self, keys: &NodeKeys) -> Result<(), Infallible> {
        let new = Projected { ca_bundle: keys.ca_bundle.clone(), token_header: keys.token_header.clone() };
        if **self.0.borrow() == new {
            return Ok(());
        }
        let old: Weak<Projected> = Arc::downgrade(&self.0.send_replace(Arc::new(new)));
        let deadline = tokio::time::Instant::now() + PROJECT_WITHIN;
        while old.strong_count() > 0 {
            if tokio::time::Instant::now() >= deadline {
                tracing::warn!(
                    pods = old.strong_count(),
                    "Pods still have an earlier token or CA bundle; see their Events"
                );
                break;
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}
