//! `volume trash`, `volume undelete` and `volume purge`.

mod listing;
mod newest;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tonic::{Code, Status};
use trellis_proto::api::volume_trash_client::VolumeTrashClient;
use trellis_proto::api::{
    ListTrashReply, ListTrashRequest, PurgeTrashRequest, TrashEntry, UndeleteItem, UndeleteRequest,
};
use trellis_proto::status::with_details;

use super::progress::size;
use super::{CALL_TIMEOUT, claim_name, contents};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, Format, escaped};
use crate::session::Session;
use crate::verbs::cluster::prompt::confirm;

/// An undelete may copy volumes between nodes.
const UNDELETE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const HINT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    /// Only the entries of this claim
    claim: Option<String>,
    /// List the entries of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Format>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct UndeleteArgs {
    /// An entry's ID, or a claim's name for its newest entry; several are brought back together
    #[arg(required = true, value_name = "ID|CLAIM")]
    names: Vec<String>,
    /// Claim that gets the data [default: the one that had it]
    #[arg(long = "as", value_name = "CLAIM")]
    new_name: Option<String>,
    /// Replace the data of a claim that exists; its Pods restart, and its data goes to the trash
    #[arg(long)]
    replace: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct PurgeArgs {
    /// An entry's ID, or a claim's name for all of its entries
    #[arg(required_unless_present = "all", value_name = "ID|CLAIM")]
    names: Vec<String>,
    /// Delete all entries of the namespace
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// With --all, those of all namespaces
    #[arg(short = 'A', long, requires = "all", conflicts_with = "names")]
    all_namespaces: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn list(session: &Session, args: &ListArgs) -> Result<(), CliError> {
    let namespace = session.namespace_for(Kind::CLAIM, args.all_namespaces).unwrap_or_default();
    let mut trash = fetch(session, &namespace).await?;
    if let Some(claim) = &args.claim {
        trash.entries.retain(|entry| entry.claim == claim_name(claim));
    }
    warn_of_gaps(&trash);
    if trash.policy.as_ref().is_some_and(|policy| !policy.enabled) {
        eprintln!("The trash is turned off by the setting volume-trash-ttl.");
    }
    if trash.entries.is_empty() && matches!(args.output, None | Some(Format::Wide)) {
        let scope = if args.all_namespaces { String::new() } else { format!(" of namespace {namespace}") };
        let caveat = if trash.unreachable.is_empty() { "" } else { ", but the list is incomplete" };
        eprintln!("No entries found in the trash{scope}{caveat}.");
        return Ok(());
    }
    output::print(&listing::render(&trash, args.output, args.all_namespaces))
}

pub(super) async fn undelete(session: &Session, args: &UndeleteArgs) -> Result<(), CliError> {
    if args.new_name.is_some() && args.names.len() > 1 {
        return Err(CliError::Usage("--as takes a single entry".to_owned()));
    }
    let (started, namespace) = (Instant::now(), &session.namespace);
    let trash = fetch(session, namespace).await?;
    warn_of_gaps(&trash);
    let mut items = Vec::new();
    for name in &args.names {
        let matching = select(&trash, name, namespace)?;
        let entry @ TrashEntry { id, node, claim, .. } = newest::of(&matching);
        let target = args.new_name.as_deref().map_or(claim.as_str(), claim_name);
        if id != name {
            newest::check_listed_fully(&trash, entry)?;
            if args.replace {
                newest::check_not_repeated(session, entry, target).await?;
            }
        }
        if matching.len() > 1 {
            let note = format!("Claim {claim} has {} entries in the trash; taking the newest, {id}.", matching.len());
            eprintln!("{}", escaped(&note));
        }
        items.push(UndeleteItem { id: id.clone(), node: node.clone(), claim: target.to_owned() });
    }
    if args.replace {
        for item in &items {
            contents::refuse_pending_clone(session, &item.claim).await?;
        }
        for item in &items {
            bind_if_waiting(session, &item.claim, &item.node).await?;
        }
    }
    let request = &UndeleteRequest { namespace: namespace.clone(), items, replace: args.replace };
    let call = |chan| async move { VolumeTrashClient::new(chan).undelete(request.clone()).await };
    let reply = session.conn()?.for_bulk().call_within(UNDELETE_TIMEOUT, call).await?.into_inner();
    for volume in &reply.volumes {
        let line = format!("persistentvolumeclaim/{} undeleted on node {}", volume.claim, volume.node);
        output::print(&format!("{}\n", escaped(&line)))?;
    }
    if args.replace {
        let claims: Vec<_> = reply.volumes.iter().map(|volume| format!("{namespace}/{}", volume.claim)).collect();
        print_undo(session, &claims, started).await;
    }
    Ok(())
}

/// A claim that waits for its first Pod gets its volume on `node`, where the data need not be copied.
async fn bind_if_waiting(session: &Session, claim: &str, node: &str) -> Result<(), CliError> {
    let Some(object) = session.get_opt(Kind::CLAIM, &session.namespace, claim).await? else { return Ok(()) };
    if object["spec"]["volumeName"].as_str().is_none_or(str::is_empty) {
        contents::provision(session, claim, node).await?;
    }
    Ok(())
}

pub(super) async fn purge(session: &Session, args: &PurgeArgs) -> Result<(), CliError> {
    let namespace = session.namespace_for(Kind::CLAIM, args.all_namespaces).unwrap_or_default();
    let trash = fetch(session, &namespace).await?;
    warn_of_gaps(&trash);
    let mut entries: Vec<&TrashEntry> = if args.all { trash.entries.iter().collect() } else { Vec::new() };
    for name in &args.names {
        entries.extend(select(&trash, name, &namespace)?);
    }
    let mut ids = BTreeSet::new();
    entries.retain(|entry| ids.insert(&entry.id));
    if entries.is_empty() {
        eprintln!("No entries found in the trash.");
    } else {
        let bytes = size(entries.iter().map(|entry| entry.size_bytes).fold(0, u64::saturating_add));
        confirm(args.yes, &format!("This deletes {} of the trash ({bytes}) for good.", count(entries.len())))?;
    }
    for entry in entries {
        let TrashEntry { namespace, id, node, claim, .. } = entry.clone();
        let line = format!("trash entry {id} of claim {namespace}/{claim} purged");
        let request = &PurgeTrashRequest { namespace, id, node, claim };
        let call = |chan| async move { VolumeTrashClient::new(chan).purge(request.clone()).await };
        session.conn()?.for_bulk().call_within(CALL_TIMEOUT, call).await?;
        output::print(&format!("{}\n", escaped(&line)))?;
    }
    let has_only_ids = !args.all && args.names.iter().all(|name| ids.contains(name));
    if !has_only_ids && (!trash.unreachable.is_empty() || trash.omitted > 0) {
        return Err(CliError::local("the list of the trash was incomplete, so data may be left; repeat the command"));
    }
    Ok(())
}

/// Tells how to bring back what a command has replaced in `claims`, which are `NAMESPACE/NAME`. The command has
/// succeeded, so a failure here is not an error.
pub(crate) async fn print_undo(session: &Session, claims: &[String], started: Instant) {
    let namespaces: BTreeSet<&str> = claims.iter().filter_map(|claim| Some(claim.split_once('/')?.0)).collect();
    let Some(first) = namespaces.first() else { return };
    let scope = if namespaces.len() == 1 { *first } else { "" };
    let Ok(Ok(trash)) = tokio::time::timeout(HINT_TIMEOUT, fetch(session, scope)).await else { return };
    let commands = undo_commands(&trash, claims, started.elapsed());
    if !commands.is_empty() {
        eprintln!(
            "The replaced data of local volumes is in the trash for up to {}. To bring it back:",
            listing::ttl(&trash)
        );
        commands.iter().for_each(|command| eprintln!("  {}", escaped(command)));
    }
}

/// One command for each Namespace, with the newest entry of each claim. Only ages are compared, because this
/// machine's clock may differ from the cluster's.
fn undo_commands(trash: &ListTrashReply, claims: &[String], elapsed: Duration) -> Vec<String> {
    let mut remaining: BTreeSet<&String> = claims.iter().collect();
    let mut ids: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in trash.entries.iter().filter(|entry| listing::age(trash, entry) <= elapsed) {
        let is_replaced = entry.reason() != trellis_proto::api::trash_entry::Reason::Deleted;
        if is_replaced && remaining.remove(&format!("{}/{}", entry.namespace, entry.claim)) {
            ids.entry(&entry.namespace).or_default().push(&entry.id);
        }
    }
    let command = |(namespace, ids): (&str, Vec<&str>)| {
        format!("trellis volume undelete {} --replace -n {namespace}", ids.join(" "))
    };
    ids.into_iter().map(command).collect()
}

/// An empty `namespace` stands for all.
async fn fetch(session: &Session, namespace: &str) -> Result<ListTrashReply, CliError> {
    let request = &ListTrashRequest { namespace: namespace.to_owned() };
    let call = |chan| async move { VolumeTrashClient::new(chan).list(request.clone()).await };
    Ok(session.conn()?.for_bulk().call_within(CALL_TIMEOUT, call).await?.into_inner())
}

/// The entry with this ID, or else those of the claim with this name, newest first. Never empty.
fn select<'a>(trash: &'a ListTrashReply, name: &str, namespace: &str) -> Result<Vec<&'a TrashEntry>, CliError> {
    if let Some(entry) = trash.entries.iter().find(|entry| entry.id == name) {
        return Ok(vec![entry]);
    }
    let of_claim: Vec<_> = trash.entries.iter().filter(|entry| entry.claim == claim_name(name)).collect();
    if !of_claim.is_empty() {
        return Ok(of_claim);
    }
    let missing = format!("the trash of namespace {namespace} has no entry or claim {name:?}");
    let nodes: Vec<_> = trash.unreachable.iter().map(|node| node.node.as_str()).collect();
    Err(match nodes.as_slice() {
        [] => Status::not_found(format!("{missing}; see `trellis volume trash -A`")).into(),
        nodes => {
            let message = format!("{missing}, unless it is on node {}", nodes.join(" or "));
            with_details(Code::Unavailable, message, "ServiceUnavailable", Vec::new()).into()
        }
    })
}

fn warn_of_gaps(trash: &ListTrashReply) {
    for node in &trash.unreachable {
        eprintln!("Warning: {}", escaped(&format!("cannot list the trash of node {}: {}", node.node, node.error)));
    }
    if trash.omitted > 0 {
        eprintln!("Warning: the list is limited to the newest {}; {} more exist", trash.entries.len(), trash.omitted);
    }
}

fn count(entries: usize) -> String {
    if entries == 1 { "1 entry".to_owned() } else { format!("{entries} entries") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::api::trash_entry::Reason;
    use trellis_proto::api::{TrashPolicy, UnreachableTrash};

    use super::*;

    pub(super) fn trash() -> ListTrashReply {
        let entries = [
            ("e1", "shop", "db", Reason::Restore, 99),
            ("e2", "shop", "db", Reason::Import, 98),
            ("e3", "shop", "wal", Reason::Restore, 97),
            ("e4", "blog", "db", Reason::Restore, 96),
            ("e5", "shop", "e1", Reason::Deleted, 95),
            ("e6", "shop", "old", Reason::Import, 10),
        ];
        let entry = |(id, namespace, claim, reason, second): (&str, &str, &str, Reason, u64)| TrashEntry {
            id: id.into(),
            namespace: namespace.into(),
            claim: claim.into(),
            node: "n2".into(),
            reason: reason.into(),
            deleted_at_millis: second * 1000,
            size_bytes: 4096,
            ..TrashEntry::default()
        };
        let policy = Some(TrashPolicy { enabled: true, ttl_seconds: 600, now_millis: 100_000 });
        ListTrashReply { entries: entries.map(entry).into(), policy, ..ListTrashReply::default() }
    }

    #[test]
    fn the_undo_names_only_what_the_command_has_replaced() {
        let claims = ["shop/db", "shop/wal", "blog/db", "shop/e1", "shop/old"].map(String::from);
        assert_eq!(
            undo_commands(&trash(), &claims, Duration::from_secs(20)),
            ["trellis volume undelete e4 --replace -n blog", "trellis volume undelete e1 e3 --replace -n shop"]
        );
    }

    #[test]
    fn a_missing_entry_is_not_found_only_if_every_node_has_answered() {
        let mut trash = trash();
        let ids = |name| select(&trash, name, "shop").unwrap().iter().map(|entry| &*entry.id).collect::<Vec<_>>();
        assert_eq!((ids("e1"), ids("pvc/wal"), ids("pvc/e1")), (vec!["e1"], vec!["e3"], vec!["e5"]));
        assert!(select(&trash, "other", "shop").unwrap_err().is_not_found());
        trash.unreachable.push(UnreachableTrash { node: "n3".into(), error: String::new() });
        let error = select(&trash, "other", "shop").unwrap_err();
        assert!(!error.is_not_found() && error.to_string().contains("node n3"), "{error}");
    }
}
