//! `volume abandon`.

use trellis_proto::api::{AbandonVolumeReply, AbandonVolumeRequest};

use super::relocate::labels;
use super::{bound_volume, call, get_volume};
use crate::error::CliError;
use crate::output;
use crate::session::Session;
use crate::verbs::cluster::prompt::confirm;

pub(super) async fn run(session: &Session, claim: &str, to: Option<String>, yes: bool) -> Result<(), CliError> {
    let volume = bound_volume(session, claim).await?;
    let abandon = |node: String, dry_run: bool| {
        let request = AbandonVolumeRequest { volume: volume.clone(), node, dry_run };
        call(session, request, |mut client, request| async move { client.abandon(request).await })
    };
    let plan = abandon(to.unwrap_or_default(), true).await?;
    let policy = get_volume(session, &volume).await?.spec.and_then(|spec| spec.persistent_volume_reclaim_policy);
    let claims = labels(session, &plan.volumes).await;
    confirm(yes, &consequences(&plan, &claims, policy.as_deref() == Some("Delete")))?;
    let done = abandon(plan.target, false).await?;
    for label in labels(session, &done.volumes).await {
        output::print(&format!("{label} abandoned; it is now empty on node {}\n", done.target))?;
    }
    done.pods.iter().try_for_each(|pod| output::print(&format!("pod {pod} deleted\n")))
}

fn consequences(plan: &AbandonVolumeReply, claims: &[String], deletes: bool) -> String {
    let AbandonVolumeReply { source, target, pods, .. } = plan;
    let mut text =
        format!("This gives up the data of {} on node {source}, and starts empty on node {target}.", claims.join(", "));
    if !pods.is_empty() {
        text += &format!(" It deletes pod {}; make sure that no such Pod still runs.", pods.join(", "));
    }
    if source != target {
        let fate = if deletes { "deleted or moved to the trash" } else { "left on its disk, but never used again" };
        text += &format!(" If node {source} returns, the old data is {fate}.");
    }
    text
}
