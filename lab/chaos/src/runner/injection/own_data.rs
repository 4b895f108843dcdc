//! Checks before each wipe that the node has only the test's data: others may have stored theirs since the start.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, Pod};

use super::Runner;
use crate::{
    Result,
    admission::wipe::refuse_to_wipe_nodes,
    dependencies::belongs_to_test,
    lifecycle::Expendable,
    objects::{self, Metadata, Workload, text},
};

impl Runner<'_> {
    pub(super) fn refuse_to_wipe_others_data(&self, nodes: &[String]) -> Result<()> {
        let pods = self.api.list::<Pod>("", "")?;
        let volumes = self.api.list::<PersistentVolume>("", "")?;
        let own = own_data(&self.scope.application, &self.scope.volumes.persistent, &pods, &volumes);
        refuse_to_wipe_nodes(self.lab, self.api.lab_api()?, nodes, &own)
    }
}

/// What the application's Pods use, and the volumes that were deployed with them. `at_start` are those after the set-up.
fn own_data(
    application: &BTreeSet<Workload>,
    at_start: &[PersistentVolume],
    pods: &[Pod],
    volumes: &[PersistentVolume],
) -> Expendable {
    let mut own = Expendable::default();
    let mut claims = BTreeSet::new();
    for pod in pods.iter().filter(|pod| belongs_to_test(pod) || application.contains(&Workload::of(pod))) {
        own.pods.insert(pod.uid().to_owned());
        for volume in objects::volumes(pod) {
            own.paths.extend(volume.host_path.iter().map(|source| source.path.clone()));
            claims.extend(volume.persistent_volume_claim.iter().map(|claim| (pod.namespace(), &*claim.claim_name)));
        }
    }
    for volume in volumes {
        let Some(spec) = &volume.spec else { continue };
        let claim = spec.claim_ref.as_ref().map(|claim| (text(&claim.namespace), text(&claim.name)));
        let is_used = claim.is_some_and(|claim| claims.contains(&claim));
        let is_nearby = claim.is_none_or(|(namespace, _)| application.iter().any(|one| one.namespace == namespace));
        if is_used || (is_nearby && at_start.iter().any(|earlier| earlier.uid() == volume.uid())) {
            own.volumes.insert(volume.name().to_owned());
            own.paths.extend(spec.local.iter().map(|source| source.path.clone()));
            own.paths.extend(spec.host_path.iter().map(|source| source.path.clone()));
        }
    }
    own
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::{self, typed};

    #[test]
    fn a_volume_that_appears_during_the_test_is_its_own_only_if_the_application_uses_it() {
        let volume = |namespace: &str, claim: &str| -> PersistentVolume {
            let name = format!("{namespace}-{claim}");
            let spec = json!({"claimRef": {"namespace": namespace, "name": claim}});
            typed(&json!({"metadata": {"name": name, "uid": name}, "spec": spec}))
        };
        let mut pod = fixtures::pod("web", "n1");
        pod["spec"]["volumes"] =
            json!([{"persistentVolumeClaim": {"claimName": "used"}}, {"hostPath": {"path": "/srv"}}]);
        let pod: Pod = typed(&pod);
        let at_start = [volume("default", "deployed"), volume("other", "early")];
        let later = [volume("default", "used"), volume("default", "later"), volume("other", "used")];
        let application = BTreeSet::from([Workload::of(&pod)]);
        let own = own_data(&application, &at_start, &[pod], &[&at_start[..], &later].concat());
        assert_eq!(Vec::from_iter(own.volumes), ["default-deployed", "default-used"]);
        assert_eq!(Vec::from_iter(own.paths), ["/srv"]);
    }
}
