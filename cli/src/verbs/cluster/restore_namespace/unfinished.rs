//! What `restore-status` and `restore-cancel` do about the Namespaces whose objects are being replaced.

use serde_json::{Value, json};
use tonic::{Code, Status};
use trellis_proto::api::namespace_restore_operations_client::NamespaceRestoreOperationsClient as Client;
use trellis_proto::api::{CancelNamespaceRestoresRequest, ListNamespaceRestoresRequest, UnfinishedNamespaceRestore};

use crate::error::CliError;
use crate::output;
use crate::session::Session;

/// Empty for a caller who is not an administrator.
pub(crate) async fn list(session: &Session) -> Result<Vec<UnfinishedNamespaceRestore>, CliError> {
    let list = |chan| async move { Client::new(chan).list(ListNamespaceRestoresRequest {}).await };
    match session.conn()?.call(list).await {
        Err(status) if status.code() == Code::PermissionDenied => Ok(Vec::new()),
        reply => Ok(reply?.into_inner().restores),
    }
}

/// Returns whether there was anything to cancel.
pub(crate) async fn cancel(session: &Session, force: bool) -> Result<bool, CliError> {
    let restores = list(session).await?;
    if restores.is_empty() {
        return Ok(false);
    }
    if let Some(paused) = restores.iter().find(|restore| restore.paused && !force) {
        let (namespace, command) = (&paused.namespace, command(paused));
        return Err(Status::failed_precondition(format!(
            "the objects of Namespace {namespace} have been replaced, and cancelling does not bring them back; finish \
             with `{command}`, or pass --force"
        ))
        .into());
    }
    let call = |chan| async move { Client::new(chan).cancel(CancelNamespaceRestoresRequest {}).await };
    session.conn()?.call(call).await?;
    for UnfinishedNamespaceRestore { namespace, .. } in &restores {
        output::print(&format!(
            "the restore of Namespace {namespace} was cancelled; its objects stay as they are now\n"
        ))?;
    }
    Ok(true)
}

fn command(restore: &UnfinishedNamespaceRestore) -> String {
    match restore.copy_of.as_str() {
        "" => format!("trellis cluster restore FILE --only-namespace {}", restore.namespace),
        original => format!("trellis cluster restore FILE --only-namespace {original} --as {}", restore.namespace),
    }
}

pub(crate) fn to_text(restore: &UnfinishedNamespaceRestore) -> String {
    let state = match (restore.paused, restore.objects_replaced) {
        (true, _) => "is being restored, and its controllers are paused. If that command has ended",
        (false, true) => "was restored except for the Pods that no built-in controller creates. To finish",
        (false, false) => "is only partly restored. To finish",
    };
    format!("Namespace {} {state}, run `{}` again.\n", restore.namespace, command(restore))
}

pub(crate) fn to_json(restore: &UnfinishedNamespaceRestore) -> Value {
    let copy_of = Some(&restore.copy_of).filter(|name| !name.is_empty());
    json!({"name": restore.namespace, "paused": restore.paused, "objectsReplaced": restore.objects_replaced,
        "copyOf": copy_of})
}
