//! The interactive part of a login.

use std::process::Stdio;

use serde::{Deserialize, Serialize};
use trellis_oidc::login::{BrowserLogin, Client, DeviceLogin, Error, Registration, Tokens};

/// How the user proves their identity to the provider.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Flow {
    /// The authorization code flow.
    Browser {
        /// The loopback URL to which the provider sends the browser.
        redirect_url: String,
    },
    /// The device authorization flow, for machines without a browser.
    DeviceCode,
}

impl Default for Flow {
    fn default() -> Self {
        Self::Browser { redirect_url: "http://127.0.0.1:8000/callback".to_owned() }
    }
}

impl Flow {
    /// Writes only to stderr, because kubectl reads a credential from stdout.
    pub async fn run(&self, registration: &Registration) -> Result<Tokens, Error> {
        let client = Client::discover(registration).await?;
        match self {
            Self::Browser { redirect_url } => {
                let login = BrowserLogin::start(&client, redirect_url).await?;
                eprintln!("To log in, open this URL in a browser on this machine:\n\n  {}\n", login.url());
                open_browser(login.url());
                login.finish().await
            }
            Self::DeviceCode => {
                let login = DeviceLogin::start(&client).await?;
                eprintln!("To log in, open {} and enter the code {}", login.url(), login.user_code());
                login.finish().await
            }
        }
    }
}

/// A failure is not reported: the user has the URL.
fn open_browser(url: &str) {
    let mut command = tokio::process::Command::from(crate::platform::browser());
    drop(command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
}
