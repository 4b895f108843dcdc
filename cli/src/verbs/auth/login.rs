//! `auth login`.

use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use serde_json::json;
use tonic::Status;
use trellis_oidc::Issuer;
use trellis_oidc::login::Registration;
use trellis_proto::client::{ClusterContext, Contexts, TokenSource};
use trellis_proto::tls::ClientTls;

use super::Subject;
use super::tokens::selected_login;
use crate::error::{CliError, about};
use crate::global::Global;
use crate::login::{self, Flow, Login, Slot};
use crate::session::Session;
use crate::{kubeconfig, output};

const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// URL of the provider; without it, the context's last login is repeated
    #[arg(long, value_name = "URL", requires = "client_id")]
    issuer_url: Option<String>,
    /// Client ID that is registered with the provider
    #[arg(long, value_name = "ID", requires = "issuer_url")]
    client_id: Option<String>,
    /// File with the secret of a confidential client
    #[arg(long, value_name = "FILE", requires = "issuer_url")]
    client_secret_file: Option<PathBuf>,
    /// File with the provider's CA certificates [default: the system's]
    #[arg(long, value_name = "FILE", requires = "issuer_url")]
    issuer_ca: Option<PathBuf>,
    /// Scope to request (repeatable) [default: email, profile, groups and offline_access, if supported]
    #[arg(long = "scope", value_name = "SCOPE", requires = "issuer_url")]
    scopes: Vec<String>,
    /// URL of a member (repeatable) [default: the context's endpoints]
    #[arg(long = "server", value_name = "URL", value_parser = kubeconfig::parse_server)]
    #[arg(requires = "issuer_url", requires = "certificate_authority")]
    servers: Vec<String>,
    /// File with the cluster's CA certificate [default: the context's]
    #[arg(long, value_name = "FILE")]
    certificate_authority: Option<PathBuf>,
    /// Name of the context to write [default: oidc@CURRENT-CONTEXT, or oidc@HOST:PORT with --server]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    context_name: Option<String>,
    /// Loopback URL that is registered with the provider [default: http://127.0.0.1:8000/callback]
    #[arg(long, value_name = "URL")]
    redirect_url: Option<String>,
    /// Enter a code on another machine instead of opening a browser
    #[arg(long, conflicts_with = "redirect_url")]
    device_code: bool,
}

impl Args {
    /// The context to write, with its name.
    fn context(&self, global: &Global, path: &Path) -> Result<(String, ClusterContext), CliError> {
        let mut context = ClusterContext {
            endpoints: self.servers.clone(),
            ca: String::new(),
            certificate: String::new(),
            key: String::new(),
            namespace: "default".to_owned(),
        };
        let name = if let Some(server) = self.servers.first() {
            format!("oidc@{}", server.trim_start_matches("https://").trim_end_matches('/'))
        } else {
            let all = Contexts::load(path)?;
            if all.contexts.is_empty() {
                return Err(CliError::Usage("there is no context; pass --server and --certificate-authority".into()));
            }
            let (name, own) = all.pick(global.context.as_deref().filter(|name| !name.is_empty()), path)?;
            context = ClusterContext { certificate: String::new(), key: String::new(), ..own.clone() };
            if login::is_used_by(own) { name.to_owned() } else { format!("oidc@{name}") }
        };
        if let Some(file) = &self.certificate_authority {
            context.ca = read(file)?;
            let checked = ClientTls::without_certificate(&context.ca);
            checked.map_err(|error| CliError::Local(format!("{}: {error}", file.display())))?;
        }
        if let Some(namespace) = global.namespace.as_ref().filter(|namespace| !namespace.is_empty()) {
            context.namespace.clone_from(namespace);
        }
        Ok((self.context_name.clone().unwrap_or(name), context))
    }

    fn login(&self, global: &Global) -> Result<Login, CliError> {
        let mut login = if let (Some(url), Some(client_id)) = (&self.issuer_url, &self.client_id) {
            let ca = self.issuer_ca.as_deref().map(read).transpose()?;
            let secret = self.client_secret_file.as_deref().map(read).transpose()?;
            let mut registration = Registration::new(Issuer::new(url.clone(), ca), client_id.clone());
            registration.client_secret = secret.map(|secret| secret.trim().to_owned());
            registration.scopes.clone_from(&self.scopes);
            Login { registration, flow: Flow::default(), tokens: None }
        } else {
            selected_login(global)?.1
        };
        if self.device_code {
            login.flow = Flow::DeviceCode;
        } else if let Some(redirect_url) = self.redirect_url.clone() {
            login.flow = Flow::Browser { redirect_url };
        }
        Ok(login)
    }
}

fn read(path: &Path) -> Result<String, CliError> {
    trellis_proto::text::read_file(path, MAX_FILE_BYTES).map_err(about(path))
}

/// A token that is not stored yet.
struct NewToken(String);

impl std::fmt::Debug for NewToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NewToken")
    }
}

impl TokenSource for NewToken {
    fn token(&self) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(std::future::ready(Ok(self.0.clone())))
    }
}

/// A login replaces only an earlier login to the same cluster, whose CA or addresses may have changed since.
fn check_replaceable(all: &Contexts, name: &str, new: &ClusterContext) -> Result<(), CliError> {
    let Some(existing) = all.contexts.get(name) else { return Ok(()) };
    let shares_endpoint = existing.endpoints.iter().any(|endpoint| new.endpoints.contains(endpoint));
    let obstacle = if !login::is_used_by(existing) {
        "has a certificate"
    } else if existing.ca.trim() != new.ca.trim() && !shares_endpoint {
        "belongs to another cluster"
    } else {
        return Ok(());
    };
    Err(CliError::Local(format!("context {name:?} {obstacle}; pass another --context-name")))
}

/// Stores nothing unless the cluster accepts the token.
pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    let path = global.config.clone().unwrap_or_else(Contexts::default_path);
    let (name, mut context) = args.context(global, &path)?;
    let login = args.login(global)?;
    check_replaceable(&Contexts::load(&path)?, &name, &context)?;

    let tokens = login.flow.run(&login.registration).await.map_err(CliError::local)?;
    let session = Session::with_connection(login::connect_with(&name, &context, NewToken(tokens.id_token.clone()))?);
    let review = Subject::default().review(&session, "SelfSubjectReview", json!({})).await.inspect_err(|_| {
        eprintln!("The provider issued a token, but the cluster did not confirm it. Nothing was saved.");
    })?;

    Contexts::change(&path, |all| -> Result<(), CliError> {
        check_replaceable(all, &name, &context)?;
        if global.namespace.as_ref().is_none_or(String::is_empty)
            && let Some(existing) = all.contexts.get(&name)
        {
            context.namespace.clone_from(&existing.namespace);
        }
        all.contexts.insert(name.clone(), context);
        if args.issuer_url.is_some() {
            all.current.clone_from(&name);
        }
        Ok(())
    })?;
    if tokens.refresh_token.is_none() {
        let minutes = tokens.remaining().as_secs().div_ceil(60);
        eprintln!("The provider issued no refresh token, so the login ends in {minutes} min.");
    }
    Slot::new(&path, &name).lock().await?.write(Some(Login { tokens: Some(tokens), ..login }))?;
    let user = review["status"]["userInfo"]["username"].as_str().unwrap_or_default();
    output::print(&format!("Logged in as {user:?} in context {name:?}.\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(ca: &str, endpoint: &str) -> ClusterContext {
        ClusterContext {
            endpoints: vec![endpoint.to_owned()],
            ca: ca.to_owned(),
            certificate: String::new(),
            key: String::new(),
            namespace: "default".to_owned(),
        }
    }

    #[test]
    fn a_login_does_not_replace_the_context_of_another_cluster() {
        let mut all = Contexts::default();
        all.contexts.insert("work".to_owned(), context("a", "https://a"));
        let is_allowed = |name, ca, endpoint| check_replaceable(&all, name, &context(ca, endpoint)).is_ok();
        assert!(is_allowed("work", "a", "https://moved") && is_allowed("work", "rotated", "https://a"));
        assert!(is_allowed("home", "b", "https://b"));
        assert!(!is_allowed("work", "b", "https://b"));
    }
}
