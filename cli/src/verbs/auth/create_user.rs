//! `auth create-user`.

use std::path::PathBuf;

use trellis_proto::api::SignUserRequest;
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::client::{ClusterContext, Contexts};
use trellis_proto::pki::UserSubject;

use crate::api_address;
use crate::duration;
use crate::error::CliError;
use crate::global::Global;
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the user, for the subjects of bindings
    name: String,
    /// A group of the user (repeatable)
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// How long the certificate is valid, at most 8760h
    #[arg(long, default_value = "2160h", value_parser = duration::seconds)]
    duration: u64,
    /// File to write the context to [default: the same as --config]
    #[arg(long, value_name = "FILE")]
    context_out: Option<PathBuf>,
    /// Name of the context [default: USER@CURRENT-CONTEXT]
    #[arg(long, value_name = "NAME")]
    context_name: Option<String>,
    /// Replace a context of that name
    #[arg(long)]
    overwrite: bool,
}

pub(crate) async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    let user = UserSubject { name: args.name, groups: args.groups };
    user.validate().map_err(|error| CliError::Usage(error.to_string()))?;
    let session = Session::open(global);
    let conn = session.conn()?;
    let own_path = global.config.clone().unwrap_or_else(Contexts::default_path);
    let own = Contexts::load(&own_path)?;
    let (own_name, own) = own.pick(global.context.as_deref().filter(|name| !name.is_empty()), &own_path)?;
    let name = args.context_name.unwrap_or_else(|| format!("{}@{own_name}", user.name));
    let path = args.context_out.unwrap_or(own_path);
    let refuse_existing = |all: &Contexts| match all.contexts.contains_key(&name) && !args.overwrite {
        true => Err(CliError::Local(format!("{} already has a context {name:?}; pass --overwrite", path.display()))),
        false => Ok(()),
    };
    refuse_existing(&Contexts::load(&path)?)?;

    let key = user.request().map_err(CliError::local)?;
    let request =
        SignUserRequest { name: user.name, groups: user.groups, csr: key.pem, lifetime_seconds: args.duration };
    let call = conn.call(|channel| async { AccessClient::new(channel).sign_user(request.clone()).await });
    let certificate = call.await?.into_inner().certificate;
    let (key, namespace) = (key.key_pem.to_string(), session.namespace.clone());
    let mut context = ClusterContext { certificate, key, namespace, ..own.clone() };
    api_address::prefer(&mut context.endpoints, api_address::advertised(&session).await);
    Contexts::change(&path, |all| -> Result<(), CliError> {
        refuse_existing(all)?;
        all.contexts.insert(name.clone(), context);
        if all.current.is_empty() {
            all.current.clone_from(&name);
        }
        Ok(())
    })?;
    eprintln!(
        "Context {name:?} was written to {}.\nGrant rights with `trellis create rolebinding`. For kubectl, print the \
         context with `trellis config kubeconfig`.",
        path.display()
    );
    Ok(())
}
