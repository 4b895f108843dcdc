//! `auth`: who am I, what may I do, logins, and certificates for users.

mod can_i;
mod create_user;
mod login;
mod revoke_user;
mod tokens;

use serde_json::{Value, json};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Status};
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::api::{AccessReply, ReviewRequest};

use crate::error::CliError;
use crate::global::Global;
use crate::output::{self, Format, table};
use crate::session::Session;
use crate::yaml;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis auth can-i create deployments -n staging
  trellis auth can-i get pods --subresource=log --as=jane
  trellis auth can-i --list --as=system:serviceaccount:default:app
  trellis auth whoami
  trellis auth login --issuer-url=https://login.example.com --client-id=trellis
  trellis auth login --device-code
  trellis auth logout
  trellis auth credential
  trellis auth create-user jane --group=developers --duration=720h
  trellis auth create-user jane -n staging --context-out=jane.json
  trellis auth revoke-user jane";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Check whether an action is allowed; exits with 1 if it is not
    CanI(can_i::Args),
    /// Print your user name and groups
    Whoami {
        #[command(flatten)]
        subject: Subject,
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Log in with OpenID Connect, and save the login as a context
    Login(Box<login::Args>),
    /// Delete the context's OpenID Connect tokens, and revoke its refresh token
    Logout,
    /// Print the context's ID token as an ExecCredential, for kubectl
    Credential,
    /// Issue a certificate for a user who has only the rights that RBAC grants, and save it as a context
    CreateUser(create_user::Args),
    /// Revoke all certificates issued for a user so far
    RevokeUser(revoke_user::Args),
}

/// Whom to impersonate.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Subject {
    /// Ask as this user; a ServiceAccount is system:serviceaccount:NAMESPACE:NAME
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
    /// Ask as a member of this group (repeatable)
    #[arg(long = "as-group", value_name = "GROUP", requires = "user")]
    groups: Vec<String>,
}

impl Subject {
    fn metadata(&self) -> Result<MetadataMap, CliError> {
        let mut metadata = MetadataMap::new();
        let user = self.user.iter().map(|user| ("impersonate-user", user));
        for (key, name) in user.chain(self.groups.iter().map(|group| ("impersonate-group", group))) {
            let value = MetadataValue::try_from(name.as_bytes());
            metadata.append(key, value.map_err(|_| CliError::Usage(format!("{name:?} is not a valid name")))?);
        }
        Ok(metadata)
    }

    /// The answered review.
    async fn review(&self, session: &Session, kind: &str, spec: Value) -> Result<Value, CliError> {
        let metadata = self.metadata()?;
        let json = json!({"spec": spec}).to_string().into();
        let review = ReviewRequest { kind: kind.to_owned(), namespace: String::new(), json };
        let call = session.conn()?.call(|channel| {
            let request = Request::from_parts(metadata.clone(), Extensions::new(), review.clone());
            async move { AccessClient::new(channel).review(request).await }
        });
        decode(call.await?.into_inner())
    }
}

/// The object in a reply of the Access service.
pub(super) fn decode(reply: AccessReply) -> Result<Value, CliError> {
    serde_json::from_slice(&reply.json).map_err(|e| Status::internal(format!("the reply is not JSON: {e}")).into())
}

/// A list of strings as `[a b]`.
fn bracketed(list: &Value) -> String {
    let items: Vec<&str> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    output::escaped(&format!("[{}]", items.join(" ")))
}

fn user_table(user: &Value) -> String {
    let mut rows = Vec::new();
    for (label, field) in [("Username", "username"), ("UID", "uid")] {
        rows.extend(user[field].as_str().map(|text| vec![label.to_owned(), output::escaped(text)]));
    }
    rows.push(vec!["Groups".to_owned(), bracketed(&user["groups"])]);
    for (key, values) in user["extra"].as_object().into_iter().flatten() {
        rows.push(vec![output::escaped(&format!("Extra: {key}")), bracketed(values)]);
    }
    table::render(["ATTRIBUTE", "VALUE"], &rows)
}

/// Runs the subcommand.
pub(crate) async fn run(global: &Global, action: Action) -> Result<(), CliError> {
    match action {
        Action::CanI(args) => can_i::run(&Session::open(global), &args).await,
        Action::Login(args) => login::run(global, &args).await,
        Action::Logout => tokens::log_out(global).await,
        Action::Credential => tokens::print_credential(global).await,
        Action::CreateUser(args) => create_user::run(global, args).await,
        Action::RevokeUser(args) => revoke_user::run(&Session::open(global), &args).await,
        Action::Whoami { subject, output } => {
            let review = subject.review(&Session::open(global), "SelfSubjectReview", json!({})).await?;
            let user = &review["status"]["userInfo"];
            output::print(&match output {
                Some(Format::Json) => output::json_text(&review),
                Some(Format::Yaml) => yaml::write(&review),
                Some(Format::Name) => format!("{}\n", output::escaped(user["username"].as_str().unwrap_or_default())),
                Some(Format::Wide) | None => user_table(user),
            })
        }
    }
}
