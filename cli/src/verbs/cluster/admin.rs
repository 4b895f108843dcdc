//! `cluster admin`: lists, creates and revokes administrators' certificates.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use trellis_proto::api::recovery_client::RecoveryClient;
use trellis_proto::api::{
    Administrator, IssueAdministratorRequest, ListAdministratorsRequest, RevokeAdministratorRequest,
};
use trellis_proto::client::{ClusterContext, Connection, Contexts};
use trellis_proto::identity::Identity;
use trellis_proto::pki;

use crate::error::{CliError, about};
use crate::global::Global;
use crate::output::{self, table};

/// What to do with administrators.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// List the administrators
    List,
    /// Issue a certificate for an administrator, new or revoked, and write its context to a file
    Create {
        /// Name of the administrator
        name: String,
        /// New file to write the context to
        #[arg(long, value_name = "FILE")]
        context_out: PathBuf,
    },
    /// Revoke all certificates of an administrator; if the name is yours, your context gets a new one
    Revoke {
        /// Name of the administrator; `cluster init` creates "admin"
        name: String,
        /// Revoke a name that is not listed, as for a certificate that is newer than a restored backup
        #[arg(long)]
        force: bool,
    },
}

/// The context in use.
pub(super) struct Current {
    path: PathBuf,
    pub name: String,
    pub context: ClusterContext,
}

/// Does what was asked.
pub(crate) async fn run(global: &Global, action: Action) -> Result<(), CliError> {
    let current = Current::load(global)?;
    match action {
        Action::List => output::print(&render(&current.administrators().await?)),
        Action::Create { name, context_out } => current.create(&name, &context_out).await,
        Action::Revoke { name, force } => current.revoke(RevokeAdministratorRequest { name, force }).await,
    }
}

fn render(administrators: &[Administrator]) -> String {
    let row = |admin: &Administrator| {
        let seconds = i64::try_from(admin.revoked_unix_seconds).ok().filter(|seconds| *seconds > 0);
        let revoked = seconds.and_then(|seconds| Timestamp::from_second(seconds).ok());
        vec![
            if admin.caller { "*" } else { "" }.to_owned(),
            admin.name.clone(),
            if admin.active { "Active" } else { "Revoked" }.to_owned(),
            revoked.map_or_else(|| "<never>".to_owned(), |time| time.to_string()),
        ]
    };
    table::render(["CURRENT", "NAME", "STATUS", "LAST REVOKED"], &administrators.iter().map(row).collect::<Vec<_>>())
}

impl Current {
    pub(super) fn load(global: &Global) -> Result<Self, CliError> {
        let path = global.config.clone().unwrap_or_else(Contexts::default_path);
        let contexts = Contexts::load(&path)?;
        let (name, context) = contexts.pick(global.context.as_deref().filter(|name| !name.is_empty()), &path)?;
        Ok(Self { name: name.to_owned(), context: context.clone(), path })
    }

    pub(super) fn connect(&self) -> Result<Connection, CliError> {
        Ok(crate::login::connect(&self.path, &self.name, &self.context)?)
    }

    /// Saves new credentials in every context of the file that has the current key.
    pub(super) fn replace(&mut self, new: ClusterContext) -> Result<(), CliError> {
        Contexts::change(&self.path, |all| -> Result<(), CliError> {
            for context in all.contexts.values_mut().filter(|context| context.key == self.context.key) {
                (context.ca, context.certificate, context.key) =
                    (new.ca.clone(), new.certificate.clone(), new.key.clone());
            }
            Ok(())
        })?;
        self.context = new;
        Ok(())
    }

    async fn administrators(&self) -> Result<Vec<Administrator>, CliError> {
        let conn = self.connect()?;
        let call =
            conn.call(|c| async { RecoveryClient::new(c).list_administrators(ListAdministratorsRequest {}).await });
        Ok(call.await?.into_inner().administrators)
    }

    /// This context with a new key, certified for `administrator`.
    pub(super) async fn issue(&self, administrator: &str) -> Result<ClusterContext, CliError> {
        let asked = pki::request(&Identity::Admin(administrator.to_owned())).map_err(CliError::local)?;
        let conn = self.connect()?;
        let request = IssueAdministratorRequest { csr: asked.pem.clone() };
        let call = conn.call(|c| async { RecoveryClient::new(c).issue_administrator(request.clone()).await });
        let certificate = call.await?.into_inner().certificate;
        Ok(ClusterContext { certificate, key: asked.key_pem.to_string(), ..self.context.clone() })
    }

    async fn create(&self, administrator: &str, file: &Path) -> Result<(), CliError> {
        if file.symlink_metadata().is_ok() {
            return Err(about(file)("the file exists; name a new one"));
        }
        let context = self.issue(administrator).await?;
        let contexts = [(self.name.clone(), context)].into();
        Contexts { current: self.name.clone(), contexts, ..Contexts::default() }.store(file)?;
        output::print(&format!("administrator {administrator:?} created\n"))?;
        eprintln!("Its context is in {0}. Use it with `trellis --config {0}`.", file.display());
        Ok(())
    }

    async fn revoke(mut self, request: RevokeAdministratorRequest) -> Result<(), CliError> {
        let administrator = request.name.as_str();
        if self.administrators().await?.iter().any(|admin| admin.caller && admin.name == administrator) {
            // The key that asks stays valid, and the lost copy may be of this very context. The new key is saved before
            // the old one is revoked, so no failure locks the caller out.
            let new = self.issue(administrator).await?;
            self.replace(new)?;
            eprintln!(
                "Context {:?} has a new certificate. Export any kubeconfig that you made from it again.",
                self.name
            );
        }
        let conn = self.connect()?;
        let call = conn.call(|c| async { RecoveryClient::new(c).revoke_administrator(request.clone()).await });
        call.await?;
        output::print(&format!("earlier certificates of administrator {administrator:?} revoked\n"))
    }
}
