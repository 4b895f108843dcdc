//! `create rolebinding`, `clusterrolebinding` and `token`.

use serde_json::{Value, json};
use trellis_model::rbac::GROUP;
use trellis_proto::api::ServiceAccountTokenRequest;
use trellis_proto::api::access_client::AccessClient;

use crate::duration;
use crate::error::CliError;
use crate::output::{self, Output};
use crate::session::Session;
use crate::verbs::auth;
use crate::verbs::printer::{self, TemplateInput};

#[derive(clap::Args, Debug)]
pub(crate) struct BindingArgs {
    /// Name of the binding
    name: String,
    /// The ClusterRole to grant
    #[arg(long, value_name = "NAME", required_unless_present = "role")]
    clusterrole: Option<String>,
    /// The Role to grant; only for a RoleBinding
    #[arg(long, value_name = "NAME", conflicts_with = "clusterrole")]
    role: Option<String>,
    /// Grant it to this user (repeatable)
    #[arg(long = "user", value_name = "NAME")]
    users: Vec<String>,
    /// Grant it to this group (repeatable)
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Grant it to this ServiceAccount (repeatable)
    #[arg(long = "serviceaccount", value_name = "NAMESPACE:NAME")]
    accounts: Vec<String>,
}

pub(crate) fn binding(args: &BindingArgs) -> Result<Value, CliError> {
    let named = |kind: &str, name: &String| json!({"apiGroup": GROUP, "kind": kind, "name": name});
    let mut subjects: Vec<Value> = args.users.iter().map(|user| named("User", user)).collect();
    subjects.extend(args.groups.iter().map(|group| named("Group", group)));
    for account in &args.accounts {
        let parts = account.split_once(':').filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
        let (namespace, name) =
            parts.ok_or_else(|| CliError::Usage(format!("--serviceaccount {account:?}: expected NAMESPACE:NAME")))?;
        subjects.push(json!({"kind": "ServiceAccount", "name": name, "namespace": namespace}));
    }
    let cluster_role = args.clusterrole.as_ref().map(|name| named("ClusterRole", name));
    let role = args.role.as_ref().map(|name| named("Role", name)).or(cluster_role);
    Ok(json!({"metadata": {"name": args.name}, "roleRef": role, "subjects": subjects}))
}

#[derive(clap::Args, Debug)]
pub struct TokenArgs {
    /// Name of the ServiceAccount
    name: String,
    /// How long the token is valid, at least 10m
    #[arg(long, default_value = "1h", value_parser = duration::seconds)]
    duration: u64,
    /// Who may accept the token (repeatable) [default: the API server]
    #[arg(long = "audience", value_name = "AUDIENCE")]
    audiences: Vec<String>,
    /// Make the token invalid when an object of this kind is deleted
    #[arg(long, value_name = "KIND", value_parser = ["Pod", "Secret", "Node"], requires = "bound_object_name")]
    bound_object_kind: Option<String>,
    /// Name of that object
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
}

/// Prints a new token.
pub async fn token(session: &Session, args: &TokenArgs, format: Option<&Output>) -> Result<(), CliError> {
    let mut spec = json!({"audiences": args.audiences, "expirationSeconds": args.duration});
    if let Some(kind) = &args.bound_object_kind {
        spec["boundObjectRef"] = json!({"apiVersion": "v1", "kind": kind, "name": args.bound_object_name});
    }
    let json = json!({"spec": spec}).to_string().into();
    let request = ServiceAccountTokenRequest { namespace: session.namespace.clone(), name: args.name.clone(), json };
    let call =
        session.conn()?.call(|channel| async { AccessClient::new(channel).request_token(request.clone()).await });
    let answer = auth::decode(call.await?.into_inner())?;
    output::print_secret(&match format {
        Some(format) if format.shows_objects() => printer::render(format, vec![answer], TemplateInput::EachObject)?,
        _ => format!("{}\n", answer["status"]["token"].as_str().unwrap_or_default()),
    })
}
