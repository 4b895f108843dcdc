//! Deploys a scenario's images and manifests with `trellis` or `kubectl`, and removes them afterwards.

pub(crate) mod manifests;
mod namespaces;
pub(crate) mod sources;

use std::{collections::BTreeSet, ffi::OsStr, io::Write, path::PathBuf, process::Stdio, thread, time::Duration};

use serde_json::json;
use trellis_model::{
    Resource, Typed,
    k8s_openapi::api::{
        apps::v1::StatefulSet,
        core::v1::{PersistentVolume, PersistentVolumeClaim},
    },
};

use self::manifests::{Object, Record};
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
    /// `None` for the cleanup after another process.
    scenario: Option<&'a Scenario>,
    /// Of each wait.
    limit: Duration,
    archives: Vec<PathBuf>,
    /// Only the test's own objects. Those that existed before are never changed.
    created: Vec<Object>,
    /// The UIDs of the claims and StatefulSets that existed before.
    older: BTreeSet<String>,
}

impl<'a> Application<'a> {
    pub fn new(lab: &'a dyn ChaosTarget, scenario: &'a Scenario) -> Self {
        Self {
            lab,
            scenario: Some(scenario),
            limit: scenario.converge_within,
            archives: scenario.images.clone(),
            created: Vec::new(),
            older: BTreeSet::new(),
        }
    }

    pub fn deploy(&mut self) -> Result<()> {
        let Some(scenario) = self.scenario else { return Ok(()) };
        let objects = sources::objects(scenario)?;
        let has_own_pods = scenario.cluster_checks || !scenario.data.is_empty() || !scenario.hooks.is_empty();
        let uses_demo = sources::strings(&objects).iter().any(|text| text.contains(web::IMAGE));
        if self.lab.kubectl().is_none() && (has_own_pods || uses_demo) {
            self.archives.push(web::write_archive(&self.lab.lab_layout().root)?);
        }
        self.import()?;
        if objects.is_empty() {
            return Ok(());
        }
        let api = Client::open(self.lab)?;
        for kind in [Resource::PersistentVolumeClaim, Resource::StatefulSet] {
            self.older.extend(api.list_any(kind, "", "")?.iter().map(|object| object.uid().to_owned()));
        }
        if let Some(context) = self.context() {
            Self::remove_recorded(context)?;
            return Record::create(context, &objects, self.older.clone());
        }
        manifests::create_in_lab(self.lab, &objects, &mut self.created)
    }

    /// Deletes what the test created, with the claims that its StatefulSets made, and waits until all of it is gone.
    pub fn remove(&self) -> Result<()> {
        self.context().map_or_else(|| self.delete(|_| true), Self::remove_recorded)
    }

    /// Instead of [`Application::remove`].
    pub fn keep(&self) {
        self.context().into_iter().for_each(Record::forget);
    }

    /// Removes what this test, or a killed one, has created on the user's own cluster.
    pub(crate) fn remove_recorded(context: &KubeContext) -> Result<()> {
        let Some(record) = Record::load(context)? else { return Ok(()) };
        let application = Application {
            lab: context,
            scenario: None,
            limit: REMOVAL_LIMIT,
            archives: Vec::new(),
            created: record.objects().to_vec(),
            older: record.older.clone(),
        };
        // Other people may have created StatefulSets meanwhile.
        application.delete(|set| record.has_stateful_set(set.namespace(), set.name()))?;
        Record::forget(context);
        Ok(())
    }

    /// The context, if its [`Record`] belongs to this application.
    fn context(&self) -> Option<&'a KubeContext> {
        let has_manifests = self.scenario.is_some_and(|scenario| !scenario.manifests.is_empty());
        if has_manifests { self.lab.remote() } else { None }
    }

    fn delete(&self, is_own: impl Fn(&StatefulSet) -> bool) -> Result<()> {
        if self.created.is_empty() {
            return Ok(());
        }
        let api = Client::open(self.lab)?;
        let mut sets = api.list::<StatefulSet>("", "")?;
        sets.retain(|set| !self.is_older(set) && is_own(set));
        let mut claims = api.list::<PersistentVolumeClaim>("", "")?;
        sets.iter().try_for_each(|set| self.disown_older_claims(&api, set, &claims))?;

        // A custom resource goes before its definition.
        let (mut namespaces, others): (Vec<Object>, Vec<Object>) =
            self.created.iter().rev().cloned().partition(Object::is_namespace);
        let deleted = self.delete_objects(&others);

        let remaining = api.list::<StatefulSet>("", "")?;
        let stays = |set: &StatefulSet| set.metadata.deletion_timestamp.is_none();
        sets.retain(|set| !remaining.iter().any(|other| other.uid() == set.uid() && stays(other)));
        let left = api.list::<PersistentVolumeClaim>("", "")?;
        // Other people may have created claims with such a name meanwhile.
        let made = if self.lab.remote().is_some() { is_claim_of_replica } else { is_claim_of };
        for claim in left.iter().filter(|claim| !self.is_older(*claim) && sets.iter().any(|set| made(set, claim))) {
            let args = ["delete", CLAIMS, "--ignore-not-found", &self.timeout(), "-n", claim.namespace()];
            self.cli(&args, claim.name())?;
        }
        deleted?;
        namespaces.retain(|namespace| namespaces::may_delete(self.lab, namespace.name()));
        self.delete_objects(&namespaces)?;
        claims.extend(left);
        self.wait_for_volumes(&api, &claims)
    }

    /// With one command for all, because a claim cannot go before its Pod.
    fn delete_objects(&self, objects: &[Object]) -> Result<()> {
        if objects.is_empty() {
            return Ok(());
        }
        let timeout = self.timeout();
        let mut args = vec!["delete", "--ignore-not-found", "--cascade=foreground", &timeout, "--filename=-"];
        if self.lab.kubectl().is_some_and(|kubectl| !kubectl.can_delete_namespaces()) {
            args.push("--wait=false");
        }
        run_cli(self.lab, &args, &manifests::list_of(objects), self.limit + KUBECTL_MARGIN).map(drop)
    }

    fn is_older(&self, object: &impl Typed) -> bool {
        self.older.contains(object.uid())
    }

    /// A StatefulSet with `whenDeleted: Delete` also owns the claims that it found, and would take them along.
    fn disown_older_claims(&self, api: &Client, set: &StatefulSet, claims: &[PersistentVolumeClaim]) -> Result<()> {
        let is_at_risk = |claim: &PersistentVolumeClaim| self.is_older(claim) && is_claim_of(set, claim);
        let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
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
    fn import(&self) -> Result<()> {
        if self.lab.kubectl().is_some() {
            return Ok(());
        }
        let args = ["image", "import", "--all-nodes"];
        self.archives.iter().try_for_each(|archive| self.cli(&args, archive).map(drop))
    }

    fn cli(&self, args: &[impl AsRef<OsStr>], last: impl AsRef<OsStr>) -> Result<String> {
        let args: Vec<&OsStr> = args.iter().map(AsRef::as_ref).chain([last.as_ref()]).collect();
        run_cli(self.lab, &args, "", self.limit + KUBECTL_MARGIN)
    }
}

/// Returns the output of `kubectl`, or in a lab of `trellis`, which has deadlines of its own.
fn run_cli(lab: &dyn ChaosTarget, args: &[impl AsRef<OsStr>], input: &str, limit: Duration) -> Result<String> {
    if let Some(kubectl) = lab.kubectl() {
        return kubectl.run_within(args, input.as_bytes(), limit);
    }
    let mut command = lab.lab_layout().cli_command(&lab.cli());
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let words: Vec<_> = command.get_args().map(OsStr::to_string_lossy).collect();
    let what = format!("trellis {}", words.join(" "));
    let mut child = command.spawn().map_err(Error::io(what.clone()))?;
    let stdin = child.stdin.take();
    let output = thread::scope(|scope| {
        // A command that stops reading reports why.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        child.wait_with_output()
    });
    let output = require_success(what.clone(), output.map_err(Error::io(what))?, |stderr| indented(stderr.lines()))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Whether the claim is called `TEMPLATE-SET-ORDINAL` after one of the StatefulSet's templates.
fn is_claim_of(set: &StatefulSet, claim: &PersistentVolumeClaim) -> bool {
    let Some((prefix, ordinal)) = claim.name().rsplit_once('-') else { return false };
    let names_it = |template: &PersistentVolumeClaim| prefix == format!("{}-{}", template.name(), set.name());
    set.namespace() == claim.namespace()
        && ordinal.parse::<u32>().is_ok()
        && set.spec.volume_claim_templates.iter().flatten().any(names_it)
}

/// Whether it also has the ordinal of a current replica, and the labels that the controller gives its claims.
fn is_claim_of_replica(set: &StatefulSet, claim: &PersistentVolumeClaim) -> bool {
    let spec = &set.spec;
    let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let ordinal = claim.name().rsplit('-').next().and_then(|ordinal| ordinal.parse::<i32>().ok());
    let label = |key: &String| claim.metadata.labels.as_ref()?.get(key);
    is_claim_of(set, claim)
        && ordinal.is_some_and(|ordinal| (0..spec.replicas.unwrap_or(1)).contains(&(ordinal - first)))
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
