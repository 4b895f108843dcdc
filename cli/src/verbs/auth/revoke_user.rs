//! `auth revoke-user`.

use tonic::{Code, Status};
use trellis_proto::api::RevokeUserRequest;
use trellis_proto::api::recovery_client::RecoveryClient;

use crate::error::CliError;
use crate::output;
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the user
    name: String,
    /// Revoke a name that the cluster does not know, as for a certificate from before release 0.10.0
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let name = &args.name;
    let request = RevokeUserRequest { name: name.clone(), force: args.force };
    let call =
        session.conn()?.call(|channel| async { RecoveryClient::new(channel).revoke_user(request.clone()).await });
    let reply = match call.await {
        Ok(reply) => reply.into_inner(),
        Err(status) if status.code() == Code::NotFound => return Err(unknown(name).into()),
        Err(status) => return Err(status.into()),
    };
    if reply.unrecorded {
        eprintln!(
            "Warning: the cluster has no record of a certificate for {name:?}. If this user logs in with OpenID \
             Connect, remove the bindings instead."
        );
    }
    output::print(&format!("earlier certificates of user {name:?} revoked\n"))
}

fn unknown(name: &str) -> Status {
    Status::not_found(format!(
        "no certificate or binding names user {name:?}, so nothing was revoked; names are case-sensitive. For an \
         administrator, use `trellis cluster admin revoke`. If the certificate is from before release 0.10.0, or newer \
         than a restored backup, pass --force"
    ))
}
