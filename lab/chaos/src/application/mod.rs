//! Deploys a scenario's images and manifests with `trellis` or `kubectl`, and removes them afterwards.

pub(crate) mod manifests;

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde_json::json;
use trellis_model::{
    Resource, Typed,
    k8s_openapi::api::{
        apps::v1::StatefulSet,
        core::v1::{PersistentVolume, PersistentVolumeClaim},
    },
};

use self::manifests::Record;
use super::{
    objects::{Metadata, items, text},
    scenario::Scenario,
};
use crate::{
    Error, Result,
    backend::{ChaosTarget, KubeContext},
    cluster::Client,
    error::{indented, require_success},
    wait,
    workload::web,
};

const CLAIMS: &str = "persistentvolumeclaims";
/// What `kubectl` gets beyond the time that it may wait for a deletion.
const KUBECTL_MARGIN: Duration = Duration::from_secs(60);
const REMOVAL_LIMIT: Duration = Duration::from_secs(300);

pub(crate) struct Application<'a> {
    lab: &'a dyn ChaosTarget,
    manifests: &'a [PathBuf],
    has_own_pods: bool,
    /// Of each wait.
    limit: Duration,
    archives: Vec<PathBuf>,
    /// The manifests of which no object existed before.
    created: Vec<&'a Path>,
    /// The UIDs of the claims and StatefulSets that existed before.
    older: BTreeSet<String>,
}

impl<'a> Application<'a> {
    pub fn new(lab: &'a dyn ChaosTarget, scenario: &'a Scenario) -> Self {
        Self {
            lab,
            manifests: &scenario.manifests,
            has_own_pods: scenario.cluster_checks || !scenario.data.is_empty(),
            limit: scenario.converge_within,
            archives: scenario.images.clone(),
            created: Vec::new(),
            older: BTreeSet::new(),
        }
    }

    pub fn deploy(&mut self) -> Result<()> {
        let uses_demo = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(web::IMAGE));
        if self.lab.kubectl().is_none() && (self.has_own_pods || self.manifests.iter().any(uses_demo)) {
            self.archives.push(web::write_archive(&self.lab.lab_layout().root)?);
        }
        self.import(&["--all-nodes"])?;
        if !self.manifests.is_empty() {
            let api = Client::open(self.lab)?;
            for kind in [Resource::PersistentVolumeClaim, Resource::StatefulSet] {
                self.older.extend(api.list_any(kind, "", "")?.iter().map(|object| object.uid().to_owned()));
            }
        }
        if let Some(context) = self.context() {
            Self::remove_recorded(context)?;
            return Record::create(context, self.manifests, self.older.clone());
        }
        for manifest in self.manifests {
            let printed = self.cli(&["apply", "-f"], manifest)?;
            if printed.lines().all(|line| line.ends_with(" created")) {
                self.created.push(manifest);
            }
        }
        Ok(())
    }

    /// Gives a wiped node its images again.
    pub fn import_to(&self, node: &str) -> Result<()> {
        self.import(&["--node", node])
    }

    /// Deletes what the test created, with the claims that its StatefulSets made, and waits until all of it is gone.
    /// A manifest that also describes older objects is left alone.
    pub fn remove(&self) -> Result<()> {
        self.context().map_or_else(|| self.delete(|_| true), Self::remove_recorded)
    }

    /// Instead of [`Application::remove`].
    pub fn keep(&self) {
        self.context().into_iter().for_each(Record::forget);
    }

    /// Removes what this test, or a killed one, has created on the user's own cluster.
    pub fn remove_recorded(context: &KubeContext) -> Result<()> {
        let Some(record) = Record::load(context)? else { return Ok(()) };
        let manifest = record.write_manifest(context)?;
        let application = Application {
            lab: context,
            manifests: &[],
            has_own_pods: false,
            limit: REMOVAL_LIMIT,
            archives: Vec::new(),
            created: Vec::from_iter(manifest.as_deref()),
            older: record.older.clone(),
        };
        // Other people may have created StatefulSets meanwhile.
        application.delete(|set| record.has_stateful_set(set.namespace(), set.name()))?;
        Record::forget(context);
        Ok(())
    }

    /// The context, if its [`Record`] belongs to this application.
    fn context(&self) -> Option<&'a KubeContext> {
        self.lab.remote().filter(|_| !self.manifests.is_empty())
    }

    fn delete(&self, is_own: impl Fn(&StatefulSet) -> bool) -> Result<()> {
        let Some((first, others)) = self.created.split_first() else { return Ok(()) };
        let api = Client::open(self.lab)?;
        let mut sets = api.list::<StatefulSet>("", "")?;
        sets.retain(|set| !self.is_older(set) && is_own(set));
        let mut claims = api.list::<PersistentVolumeClaim>("", "")?;
        sets.iter().try_for_each(|set| self.disown_older_claims(&api, set, &claims))?;

        // One command for all files, because a claim in one cannot go before the Pod that another describes.
        let timeout = self.timeout();
        let mut args =
            ["delete", "--ignore-not-found", "--cascade=foreground", &timeout, "-f"].map(OsStr::new).to_vec();
        if self.lab.kubectl().is_some_and(|kubectl| !kubectl.can_delete_namespaces()) {
            args.insert(1, OsStr::new("--wait=false"));
        }
        others.iter().rev().for_each(|manifest| args.extend([manifest.as_os_str(), OsStr::new("-f")]));
        let deleted = self.cli(&args, first);

        let remaining = api.list::<StatefulSet>("", "")?;
        let stays = |set: &StatefulSet| set.metadata.deletion_timestamp.is_none();
        sets.retain(|set| !remaining.iter().any(|other| other.uid() == set.uid() && stays(other)));
        let left = api.list::<PersistentVolumeClaim>("", "")?;
        // Other people may have created claims with such a name meanwhile.
        let made = if self.lab.remote().is_some() { is_claim_of_replica } else { is_claim_of };
        for claim in left.iter().filter(|claim| !self.is_older(*claim) && sets.iter().any(|set| made(set, claim))) {
            let args = ["delete", CLAIMS, "--ignore-not-found", &timeout, "-n", claim.namespace()];
            self.cli(&args, claim.name())?;
        }
        deleted?;
        claims.extend(left);
        self.wait_for_volumes(&api, &claims)
    }

    fn is_older(&self, object: &impl Typed) -> bool {
        self.older.contains(object.uid())
    }

    /// A StatefulSet with `whenDeleted: Delete` also owns the claims that it found, and would take them along.
    fn disown_older_claims(&self, api: &Client, set: &StatefulSet, claims: &[PersistentVolumeClaim]) -> Result<()> {
        let is_at_risk = |claim: &PersistentVolumeClaim| self.is_older(claim) && is_claim_of(set, claim);
        let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        let deletes_claims = policy.is_some_and(|policy| text(&policy.when_deleted) == "Delete");
        if !deletes_claims || !claims.iter().any(is_at_risk) {
            return Ok(());
        }
        let retain = json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}});
        api.patch::<StatefulSet>(set.namespace(), set.name(), &retain)?;
        let is_owned =
            |claim: &PersistentVolumeClaim| items(&claim.metadata.owner_references).any(|o| o.uid == set.uid());
        self.wait_until_none(api, "older claims to be released", |claim| is_at_risk(claim) && is_owned(claim))
    }

    /// Waits until the nodes have deleted the data of those claims that are gone.
    fn wait_for_volumes(&self, api: &Client, claims: &[PersistentVolumeClaim]) -> Result<()> {
        let mut gone: BTreeSet<&str> = claims.iter().map(Metadata::uid).collect();
        for claim in api.list::<PersistentVolumeClaim>("", "")? {
            gone.remove(claim.uid());
        }
        self.wait_until_none(api, "the claims' volumes to be deleted", |volume: &PersistentVolume| {
            let Some(spec) = &volume.spec else { return false };
            let is_provisioned = volume.annotation("pv.kubernetes.io/provisioned-by").is_some();
            let is_deleted = is_provisioned && text(&spec.persistent_volume_reclaim_policy) == "Delete";
            is_deleted && spec.claim_ref.as_ref().is_some_and(|claim| gone.contains(text(&claim.uid)))
        })
    }

    fn wait_until_none<T: Typed>(&self, api: &Client, what: &str, is_pending: impl Fn(&T) -> bool) -> Result<()> {
        wait::until(what, self.limit, || {
            let all = api.list::<T>("", "").map_err(|error| error.to_string())?;
            all.iter().find(|object| is_pending(object)).map_or(Ok(()), |object| Err(object.name().to_owned()))
        })
    }

    fn timeout(&self) -> String {
        format!("--timeout={}s", self.limit.as_secs().max(1))
    }

    /// The nodes of a context pull their images.
    fn import(&self, nodes: &[&str]) -> Result<()> {
        if self.lab.kubectl().is_some() {
            return Ok(());
        }
        let args = [&["image", "import"], nodes].concat();
        self.archives.iter().try_for_each(|archive| self.cli(&args, archive).map(drop))
    }

    fn cli(&self, args: &[impl AsRef<OsStr>], last: impl AsRef<OsStr>) -> Result<String> {
        if let Some(kubectl) = self.lab.kubectl() {
            let args: Vec<&OsStr> = args.iter().map(AsRef::as_ref).chain([last.as_ref()]).collect();
            return kubectl.run_within(&args, &[], self.limit + KUBECTL_MARGIN);
        }
        let mut command = self.lab.lab_layout().cli_command(&self.lab.cli());
        command.args(args).arg(last);
        let words: Vec<_> = command.get_args().map(OsStr::to_string_lossy).collect();
        let what = format!("trellis {}", words.join(" "));
        let output = command.stdin(Stdio::null()).output().map_err(Error::io(what.clone()))?;
        let output = require_success(what, output, |stderr| indented(stderr.lines()))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Whether the claim is called `TEMPLATE-SET-ORDINAL` after one of the StatefulSet's templates.
fn is_claim_of(set: &StatefulSet, claim: &PersistentVolumeClaim) -> bool {
    let Some((prefix, ordinal)) = claim.name().rsplit_once('-') else { return false };
    let names_it = |template: &PersistentVolumeClaim| prefix == format!("{}-{}", template.name(), set.name());
    set.namespace() == claim.namespace()
        && ordinal.parse::<u32>().is_ok()
        && set.spec.iter().flat_map(|spec| items(&spec.volume_claim_templates)).any(names_it)
}

/// Whether it also has the ordinal of a current replica, and the labels that the controller gives its claims.
fn is_claim_of_replica(set: &StatefulSet, claim: &PersistentVolumeClaim) -> bool {
    let Some(spec) = set.spec.as_ref().filter(|_| is_claim_of(set, claim)) else { return false };
    let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let ordinal = claim.name().rsplit('-').next().and_then(|ordinal| ordinal.parse::<i32>().ok());
    let label = |key: &String| claim.metadata.labels.as_ref()?.get(key);
    ordinal.is_some_and(|ordinal| (0..spec.replicas.unwrap_or(1)).contains(&(ordinal - first)))
        && spec.selector.match_labels.iter().flatten().all(|(key, value)| label(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::fixtures::typed;

    #[test]
    fn a_claim_that_only_has_a_matching_name_belongs_to_no_replica() {
        let set = json!({"metadata": {"name": "db"}, "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "db"}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
        let made = |name, app| {
            is_claim_of_replica(&typed(&set), &typed(&json!({"metadata": {"name": name, "labels": {"app": app}}})))
        };
        assert!(made("data-db-1", "db"));
        assert!(!made("data-db-20261231", "db") && !made("data-db-1", "backup"));
    }

    #[test]
    fn a_stateful_set_makes_only_the_claims_named_after_its_templates() {
        let set = json!({"metadata": {"name": "db", "namespace": "shop"},
            "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
        let made = |namespace, name| {
            is_claim_of(&typed(&set), &typed(&json!({"metadata": {"name": name, "namespace": namespace}})))
        };
        assert!(made("shop", "data-db-0") && made("shop", "data-db-12"));
        assert!(!made("default", "data-db-0"));
        assert!(!["data-db-x", "data-db-2-0", "logs-db-0", "data-db"].into_iter().any(|name| made("shop", name)));
    }
}
