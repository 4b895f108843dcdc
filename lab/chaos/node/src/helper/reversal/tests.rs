#![allow(clippy::unwrap_used)]

use std::cell::{Cell, RefCell};

use super::{
    janitor::{Monitor, SILENT_POLLS},
    *,
};
use crate::objects::fixtures;

/// Has the record of a rollout from image `a` to `b`, and logs the writes.
struct Cluster {
    workload: AnyObject,
    lease_version: Cell<u32>,
    writes: RefCell<Vec<String>>,
}

fn workload(uid: &str, image: &str) -> AnyObject {
    let spec =
        json!({"containers": [{"name": "other", "image": "b"}], "initContainers": [{"name": "c", "image": image}]});
    let mut web = fixtures::deployment(1);
    web["metadata"]["uid"] = json!(uid);
    web["spec"]["template"] = json!({"spec": spec});
    fixtures::any(&web)
}

impl Cluster {
    fn with(uid: &str, image: &str) -> Self {
        Self { workload: workload(uid, image), lease_version: Cell::default(), writes: RefCell::default() }
    }

    fn writes_in(&self, polls: u32, monitor: &mut Monitor) -> Vec<String> {
        (0..polls).for_each(|_| monitor.poll(self).unwrap());
        self.writes.take()
    }
}

impl Api for Cluster {
    fn records(&self) -> Result<Vec<ConfigMap>> {
        let change = Change::Image { container: "c".into(), old: "a".into(), new: "b".into() };
        let record = json!(Reversal::new(&workload("first", "a"), change)).to_string();
        Ok(["malformed", &record].map(|text| fixtures::typed(&json!({"data": {DATA_KEY: text}}))).into())
    }

    fn read(&self, key: &Key) -> Result<Option<AnyObject>> {
        let lease = json!({"kind": "Lease", "metadata": {"resourceVersion": self.lease_version.get().to_string()}});
        Ok(Some(if key.kind == "Lease" { fixtures::any(&lease) } else { self.workload.clone() }))
    }

    fn json_patch(&self, _: &Key, patch: &Value) -> Result<()> {
        self.writes.borrow_mut().push(patch[3]["path"].as_str().unwrap().to_owned());
        Ok(())
    }

    fn remove(&self, key: &Key) -> Result<()> {
        self.writes.borrow_mut().push(format!("delete {}", key.kind));
        Ok(())
    }
}

#[test]
fn a_fault_is_undone_only_after_the_renewals_stop() {
    let (cluster, mut monitor) = (Cluster::with("first", "b"), Monitor::default());
    for version in 0..3 {
        cluster.lease_version.set(version);
        assert!(cluster.writes_in(SILENT_POLLS, &mut monitor).is_empty());
    }
    assert_eq!(cluster.writes_in(1, &mut monitor), ["/spec/template/spec/initContainers/0/image", "delete ConfigMap"]);
}

#[test]
fn an_object_that_was_changed_or_replaced_is_left_alone() {
    for cluster in [Cluster::with("first", "newer"), Cluster::with("second", "b")] {
        assert_eq!(cluster.writes_in(SILENT_POLLS + 1, &mut Monitor::default()), ["delete ConfigMap"]);
    }
}
