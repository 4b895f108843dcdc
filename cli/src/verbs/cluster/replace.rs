//! `cluster replace`: lets a new machine take over an existing Node.

use trellis_proto::api::{ReplaceMachineRequest, recovery_client::RecoveryClient};

use crate::error::CliError;
use crate::output;
use crate::session::Session;

/// Frees the node's name for one join.
pub(crate) async fn run(session: Session, node: &str) -> Result<(), CliError> {
    let request = ReplaceMachineRequest { node: node.to_owned() };
    let call = session.conn()?.call(|chan| async { RecoveryClient::new(chan).replace_machine(request.clone()).await });
    call.await?;
    output::print(&format!("node {node:?} can be replaced\n"))?;
    eprintln!(
        "Make sure that the old machine is off, then run `trellis cluster join --node-name {node}` on the new one. It \
         takes over the Node and its Pods."
    );
    Ok(())
}
