//! No acknowledged write is lost. A client adds one key after another to ConfigMaps, and all must be there at the end.

use std::{collections::BTreeSet, time::Duration};

use serde_json::json;
use tonic::Status;
use trellis_client::{Api, Patch, PatchParams, key_of};
use trellis_model::{Resource, Typed, k8s_openapi::api::core::v1::ConfigMap};
use trellis_proto::{api::Consistency, client::Connection, patience::stretched};

use super::{Outcome, Violation};
use crate::{
    checks::canary::NAMESPACE,
    clock::{Clock, Seconds, Shared},
    environment::members,
};

pub(crate) const NAME: &str = "No acknowledged write lost";
const PERIOD: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const KEYS_PER_OBJECT: u64 = 100;

#[derive(Clone, Debug)]
pub(crate) struct Acknowledged {
    pub number: u64,
    pub revision: u64,
    pub at: Seconds,
}

fn object_of(number: u64) -> String {
    format!("writes-{}", number / KEYS_PER_OBJECT)
}

pub(crate) async fn write(connection: Connection, clock: Clock, log: Shared<Vec<Acknowledged>>) {
    let mut created = String::new();
    for number in 0.. {
        let name = object_of(number);
        if let Ok(revision) = add_key(&connection, &name, number, created != name).await {
            log.lock().push(Acknowledged { number, revision, at: clock.now() });
            created = name;
        }
        tokio::time::sleep(stretched(PERIOD)).await;
    }
}

/// Returns the revision of the write.
async fn add_key(connection: &Connection, name: &str, number: u64, create: bool) -> Result<u64, trellis_client::Error> {
    let config_maps = Api::raw(connection, key_of(Resource::ConfigMap, NAMESPACE, ""));
    let params = PatchParams::default();
    if create {
        let empty = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        config_maps.patch(name, &params, &Patch::ClientSideApply(empty)).await?;
    }
    let patch = Patch::Merge(json!({"data": {format!("w{number}"): "written"}}));
    let written = config_maps.timeout(WRITE_TIMEOUT).patch(name, &params, &patch).await?;
    Ok(written.object.revision)
}

/// The numbers of the writes that the cluster has now.
pub(crate) async fn read_back(connection: &Connection) -> Result<BTreeSet<u64>, Status> {
    let list = members::list(connection, key_of(Resource::ConfigMap, NAMESPACE, ""), Consistency::Linearizable).await?;
    let mut present = BTreeSet::new();
    for object in list.items.iter().filter_map(|object| ConfigMap::from_json(&object.json).ok()) {
        let keys = object.data.iter().flat_map(|data| data.keys());
        present.extend(keys.filter_map(|key| key.strip_prefix('w')?.parse::<u64>().ok()));
    }
    Ok(present)
}

pub(crate) fn check(acknowledged: &[Acknowledged], present: &BTreeSet<u64>) -> Outcome {
    if acknowledged.is_empty() {
        return Outcome::not_run(NAME, "no write was acknowledged");
    }
    let lost = acknowledged.iter().filter(|write| !present.contains(&write.number)).map(|write| {
        let (number, revision, object) = (write.number, write.revision, object_of(write.number));
        let message =
            format!("Key w{number} of ConfigMap {object} was acknowledged at revision {revision} and is gone.");
        Violation::at(write.at, message)
    });
    Outcome::new(NAME, format!("{} acknowledged writes read back", acknowledged.len()), lost.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_write_fails_and_an_unacknowledged_one_may_be_present() {
        let acknowledged = [0, 2].map(|number| Acknowledged { number, revision: 10 + number, at: 0.0 });
        check(&acknowledged, &BTreeSet::from([0, 1, 2])).assert_passes();
        check(&acknowledged, &BTreeSet::from([0, 1])).assert_fails("w2 of ConfigMap writes-0 was acknowledged");
        assert_eq!(check(&[], &BTreeSet::new()).status, crate::checks::Status::NotRun);
    }
}
