//! Decides which volumes a backup reads, and which of them under one freeze.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_backup::format::DOES_NOT_FIT;
use trellis_base::reader;
use trellis_model::storage::csi;
use trellis_model::{backup, storage};
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd, VolumeUsage};
use trellis_store::Store;

use crate::volumes::MAX_VOLUMES_PER_EXPORT;

/// What a backup will do with each volume.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub left_out: Vec<(BackupVolume, BackupVolumeEnd)>,
    sets: Vec<SharingSet>,
    pub expected_bytes: u64,
}

/// Volumes that share a Pod, directly or through other volumes.
#[derive(Debug)]
struct SharingSet {
    volumes: Vec<BackupVolume>,
    pods: BTreeSet<String>,
    groups: BTreeSet<GroupName>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupName {
    namespace: String,
    /// The claim's [`backup::GROUP`], or empty.
    name: String,
}

/// Volumes that the backup reads as of one instant. A Pod with volumes of two groups joins them.
#[derive(Debug)]
pub(super) struct Group {
    sets: Vec<SharingSet>,
    names: BTreeSet<GroupName>,
}

impl Group {
    pub fn volumes(&self) -> impl Iterator<Item = &BackupVolume> {
        self.sets.iter().flat_map(|set| &set.volumes)
    }

    pub fn find(&self, name: &str) -> Option<&BackupVolume> {
        self.volumes().find(|id| id.name == name)
    }

    /// The volumes in slices that an agent of any release can read under one freeze.
    pub(crate) fn exports(&self) -> Vec<&[BackupVolume]> {
        self.sets.iter().flat_map(|set| set.volumes.chunks(MAX_VOLUMES_PER_EXPORT)).collect()
    }
}

/// `None` for a volume that has lost its claim, because no application can depend on its instant.
pub(super) fn group_name(store: &Store, volume: &PersistentVolume) -> Option<GroupName> {
    if storage::volume_phase(volume) == "Released" {
        return None;
    }
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let namespace = reference.namespace.clone()?;
    let claim = reader::get::<PersistentVolumeClaim>(store, &namespace, reference.name.as_deref()?);
    let name = claim.and_then(|claim| claim.object.metadata.annotations?.remove(backup::GROUP));
    Some(GroupName { namespace, name: name.unwrap_or_default() })
}

/// Why the volume is left out, if its claim or its Namespace asks for that.
pub(super) fn opt_out(store: &Store, volume: &PersistentVolume) -> Option<BackupVolumeEnd> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let namespace = reference.namespace.as_deref()?;
    let claim = reader::get::<PersistentVolumeClaim>(store, namespace, reference.name.as_deref()?);
    // A retained volume can have the same claim name as its successor.
    let claim = claim.map(|claim| claim.object.metadata).filter(|claim| claim.uid == reference.uid);
    let namespace = reader::get::<Namespace>(store, "", namespace).map(|namespace| namespace.object.metadata);
    let claim = claim.unwrap_or_default();
    opt_out_of(&claim, &namespace.unwrap_or_default()).or_else(|| shared_without_opt_in(volume, &claim))
}

fn choice(meta: &ObjectMeta) -> Option<&str> {
    meta.annotations.iter().chain(&meta.labels).find_map(|values| values.get(backup::INCLUDE)).map(String::as_str)
}

/// A shared file system can be huge, and have writers that no backup can freeze.
fn shared_without_opt_in(volume: &PersistentVolume, claim: &ObjectMeta) -> Option<BackupVolumeEnd> {
    let is_shared = csi::source(volume).is_some() && !csi::is_single_node(volume);
    let detail = format!("a shared CSI volume is saved only if its claim has {}=true", backup::INCLUDE);
    (is_shared && choice(claim) != Some("true")).then(|| end(State::Excluded, detail))
}

/// The claim overrules its Namespace. A value that is not exactly "false" never leaves data out.
fn opt_out_of(claim: &ObjectMeta, namespace: &ObjectMeta) -> Option<BackupVolumeEnd> {
    let owner = match (choice(claim), choice(namespace)) {
        (Some("false"), _) => "claim",
        (None, Some("false")) => "Namespace",
        _ => return None,
    };
    Some(end(State::Excluded, format!("its {owner} has {}=false", backup::INCLUDE)))
}

/// Leaves out the largest volumes, until the others fit into `room_bytes`.
pub(super) fn fit<'a>(inspected: impl Iterator<Item = &'a mut Result<VolumeUsage, BackupVolumeEnd>>, room_bytes: u64) {
    let mut with_data: Vec<_> = inspected.filter(|usage| usage.as_ref().is_ok_and(|usage| usage.exists)).collect();
    let size = |usage: &Result<VolumeUsage, BackupVolumeEnd>| usage.as_ref().map_or(0, |usage| usage.used_bytes);
    with_data.sort_by_key(|usage| size(usage));
    let mut total: u64 = 0;
    for usage in with_data {
        total = total.saturating_add(size(usage));
        if total >= room_bytes {
            *usage = Err(end(State::Unavailable, DOES_NOT_FIT));
        }
    }
}

pub(super) fn identify(volume: &PersistentVolume) -> BackupVolume {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim = reference.and_then(|claim| Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?)));
    BackupVolume {
        name: volume.metadata.name.clone().unwrap_or_default(),
        claim: claim.unwrap_or_default(),
        node: storage::provisioned_on(volume).unwrap_or_default().to_owned(),
    }
}

pub(super) fn end(state: State, detail: impl Into<String>) -> BackupVolumeEnd {
    BackupVolumeEnd { state: state.into(), detail: detail.into(), size: None }
}

/// Why the volume is left out, if that is known without asking its node.
pub(super) fn exclusion(volume: &PersistentVolume, with_volumes: bool, level: u32) -> Option<BackupVolumeEnd> {
    let is_disk = csi::source(volume).is_some() && level >= csi::TRANSFER_LEVEL;
    if storage::provisioned_on(volume).is_none() && !is_disk {
        let spec = volume.spec.clone().unwrap_or_default();
        let path = spec.local.map(|local| local.path).or(spec.host_path.map(|host| host.path));
        let driver = spec.csi.map(|source| format!("CSI driver {}", source.driver));
        let export = spec.nfs.map(|source| format!("NFS export {}", storage::nfs_export(&source)));
        return Some(end(State::Static, path.or(driver).or(export).unwrap_or_default()));
    }
    if storage::awaits_deletion(volume) {
        return Some(end(State::Deleted, ""));
    }
    if is_disk && csi::is_block(volume) {
        return Some(end(State::Excluded, "block volumes are not backed up"));
    }
    if is_disk && storage::volume_phase(volume) != "Bound" {
        return Some(end(State::Excluded, "a CSI volume without a claim is not backed up"));
    }
    if storage::data_source::cloning_from(volume).is_some() {
        return Some(end(State::Unused, ""));
    }
    (!with_volumes).then(|| end(State::NotRequested, ""))
}

impl Inventory {
    /// Adds a provisioned volume, given what its node reported.
    pub fn add(
        &mut self,
        volume: &PersistentVolume,
        group: Option<GroupName>,
        usage: Result<VolumeUsage, BackupVolumeEnd>,
    ) {
        let id = identify(volume);
        let never_used = storage::directory_state(volume).is_empty() && csi::source(volume).is_none();
        let end = match usage {
            Ok(usage) if usage.exists => return self.include(id, group, usage),
            Ok(_) if never_used => end(State::Unused, ""),
            Ok(_) if super::namespace::never_had_data(volume) => end(State::Deleted, ""),
            Ok(_) if backup::awaits_restore(volume) => end(State::Unavailable, "its data has not been restored yet"),
            Ok(_) => end(State::Unavailable, "its data directory is missing"),
            Err(end) => end,
        };
        self.left_out.push((id, end));
    }

    fn include(&mut self, id: BackupVolume, group: Option<GroupName>, usage: VolumeUsage) {
        self.expected_bytes += usage.used_bytes;
        let (pods, groups) = (usage.pods.into_iter().collect(), group.into_iter().collect());
        let mut set = SharingSet { volumes: vec![id], pods, groups };
        let sharing: Vec<_> = self.sets.extract_if(.., |other| !other.pods.is_disjoint(&set.pods)).collect();
        for other in sharing {
            set.volumes.extend(other.volumes);
            set.pods.extend(other.pods);
            set.groups.extend(other.groups);
        }
        self.sets.push(set);
    }

    /// The volumes to read.
    pub(crate) fn into_groups(self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for set in self.sets {
            let mut joined = Group { sets: Vec::new(), names: set.groups.clone() };
            for other in groups.extract_if(.., |other| !other.names.is_disjoint(&set.groups)) {
                joined.sets.extend(other.sets);
                joined.names.extend(other.names);
            }
            joined.sets.push(set);
            groups.push(joined);
        }
        groups
    }

    pub fn unavailable(&self) -> Vec<(BackupVolume, BackupVolumeEnd)> {
        self.left_out.iter().filter(|(_, end)| end.state() == State::Unavailable).cloned().collect()
    }
}

/// Names volumes that cannot be saved, in a message of bounded length.
pub(super) fn explain_unavailable(volumes: &[(BackupVolume, BackupVolumeEnd)]) -> String {
    const LISTED: usize = 5;
    let line = |(id, end): &(BackupVolume, BackupVolumeEnd)| {
        let name = if id.claim.is_empty() { &id.name } else { &id.claim };
        let verb = if end.detail == DOES_NOT_FIT { "save" } else { "read" };
        let place = if id.node.is_empty() { String::new() } else { format!(" on node {}", id.node) };
        format!("cannot {verb} the volume of {name}{place}: {}", end.detail)
    };
    let mut lines: Vec<String> = volumes.iter().take(LISTED).map(line).collect();
    if volumes.len() > LISTED {
        lines.push(format!("and {} more", volumes.len() - LISTED));
    }
    lines.join("; ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn provisioned(name: &str, reason: &str) -> PersistentVolume {
        let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n2"});
        let volume = json!({"metadata": {"name": name, "annotations": annotations},
            "spec": {"claimRef": {"namespace": "shop", "name": name}}, "status": {"reason": reason}});
        serde_json::from_value(volume).unwrap()
    }

    fn used_by(pods: &[&str]) -> VolumeUsage {
        let pods = pods.iter().map(|pod| (*pod).to_owned()).collect();
        VolumeUsage { exists: true, used_bytes: 10, pods, ..VolumeUsage::default() }
    }

    fn group(namespace: &str, name: &str) -> Option<GroupName> {
        Some(GroupName { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// The groups, with a bar between the exports of each.
    fn describe(inventory: Inventory) -> Vec<String> {
        let names = |export: &[BackupVolume]| export.iter().map(|id| id.name.as_str()).collect::<Vec<_>>().join(" ");
        let exports = |group: &Group| group.exports().into_iter().map(names).collect::<Vec<_>>().join(" | ");
        inventory.into_groups().iter().map(exports).collect()
    }

    #[test]
    fn volumes_that_share_pods_are_read_under_one_freeze() {
        let mut inventory = Inventory::default();
        let users: [(&str, &[&str]); 5] =
            [("data", &["db"]), ("idle", &[]), ("logs", &["agent"]), ("wal", &["db", "agent"]), ("other", &["web"])];
        for (name, pods) in users {
            inventory.add(&provisioned(name, storage::DIRECTORY_CREATED), group("shop", ""), Ok(used_by(pods)));
        }
        assert_eq!(inventory.expected_bytes, 50);
        assert_eq!(describe(inventory), ["idle | wal data logs | other"]);
    }

    #[test]
    fn a_namespace_is_one_group_unless_claims_name_another() {
        let mut inventory = Inventory::default();
        for (name, group, pod) in [
            ("db-0", group("shop", ""), "shop/db-0"),
            ("elsewhere", group("blog", ""), "blog/db-0"),
            ("media-0", group("shop", "media"), "shop/media-0"),
            ("media-1", group("shop", "media"), "shop/media-1"),
            ("released", None, "none"),
            ("cache", group("shop", "cache"), "shop/cache"),
            ("db-1", group("shop", ""), "shop/db-1"),
            ("cache-of-db", group("shop", "cache"), "shop/db-1"),
        ] {
            inventory.add(&provisioned(name, storage::DIRECTORY_CREATED), group, Ok(used_by(&[pod])));
        }
        assert_eq!(
            describe(inventory),
            ["elsewhere", "media-0 | media-1", "released", "db-0 | cache | cache-of-db db-1"]
        );
    }

    #[test]
    fn only_a_volume_that_never_had_data_is_left_out_without_an_error() {
        let mut inventory = Inventory::default();
        inventory.add(&provisioned("new", ""), None, Ok(VolumeUsage::default()));
        inventory.add(&provisioned("recreated", ""), None, Ok(used_by(&[])));
        inventory.add(&provisioned("lost", storage::DIRECTORY_CREATED), None, Ok(VolumeUsage::default()));
        inventory.add(&provisioned("unknown", ""), None, Err(end(State::Unavailable, "no answer")));
        assert_eq!(inventory.left_out[0].1.state(), State::Unused);
        assert_eq!(
            explain_unavailable(&inventory.unavailable()),
            "cannot read the volume of shop/lost on node n2: its data directory is missing; \
             cannot read the volume of shop/unknown on node n2: no answer"
        );
        assert_eq!(describe(inventory), ["recreated"]);
    }

    #[test]
    fn the_largest_volumes_are_left_out_until_the_rest_fits() {
        for (room_bytes, expected) in
            [(0, vec![]), (31, vec![20, 0, 10]), (79, vec![20, 0, 10]), (81, vec![20, 50, 0, 10])]
        {
            let mut inspected = [20, 50, 0, 10].map(|used_bytes| Ok(VolumeUsage { used_bytes, ..used_by(&[]) }));
            fit(inspected.iter_mut(), room_bytes);
            assert_eq!(inspected.iter().flatten().map(|usage| usage.used_bytes).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_claim_or_else_its_namespace_can_opt_out() {
        let meta = |field: &str, value: Option<&str>| -> ObjectMeta {
            serde_json::from_value(json!({field: value.map(|value| json!({backup::INCLUDE: value}))})).unwrap()
        };
        for (claim, namespace, is_excluded) in [
            (None, None, false),
            (Some("false"), None, true),
            (None, Some("false"), true),
            (Some("false"), Some("true"), true),
            (Some("true"), Some("false"), false),
            (Some("flase"), None, false),
        ] {
            for field in ["annotations", "labels"] {
                let end = opt_out_of(&meta(field, claim), &meta(field, namespace));
                assert_eq!(end.is_some(), is_excluded, "{field}: {claim:?} in {namespace:?}");
            }
        }
    }

    #[test]
    fn static_volumes_are_always_named() {
        let volume = json!({"metadata": {"name": "disk"}, "spec": {"local": {"path": "/mnt/disk"}}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        for with_volumes in [false, true] {
            assert_eq!(exclusion(&volume, with_volumes, 10), Some(end(State::Static, "/mnt/disk")));
        }
        let csi = json!({"metadata": {}, "spec": {"csi": {"driver": "d", "volumeHandle": "h"}}});
        let mut disk: PersistentVolume = serde_json::from_value(csi).unwrap();
        disk.status.get_or_insert_default().phase = Some("Bound".to_owned());
        assert_eq!(exclusion(&disk, true, 9), Some(end(State::Static, "CSI driver d")));
        assert_eq!(exclusion(&disk, true, 10), None);
        let mut claim = ObjectMeta::default();
        assert_eq!(shared_without_opt_in(&disk, &claim), None);
        disk.spec.get_or_insert_default().access_modes = Some(vec!["ReadWriteMany".to_owned()]);
        assert_eq!(shared_without_opt_in(&disk, &claim).unwrap().state(), State::Excluded);
        claim.annotations = Some([(backup::INCLUDE.to_owned(), "true".to_owned())].into());
        assert_eq!(shared_without_opt_in(&disk, &claim), None);
        assert_eq!(exclusion(&provisioned("db", ""), false, 10), Some(end(State::NotRequested, "")));
        assert_eq!(exclusion(&provisioned("db", ""), true, 10), None);
    }
}
