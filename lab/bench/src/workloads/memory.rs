//! Memory of the daemons while the nodes run Pods.

use std::time::Duration;

use serde_json::json;
use trellis_model::Resource;

use crate::{Bench, Result, api::pods, memory::measure, wait, workload};

const PODS: usize = 100;
const LIMIT: Duration = Duration::from_secs(120);

pub(crate) fn with_pods(bench: &mut Bench<'_>) -> Result<()> {
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    for i in 0..PODS {
        bench.api.apply(&pods::pod(&format!("mem{i}"), &json!({})))?;
    }
    wait::until("100 Pods run", LIMIT, || {
        let selected = bench.api.objects(Resource::Pod, "default").labels("app=bench");
        let pods = bench.api.wait(selected.list()).map_err(|e| e.to_string())?.items;
        let running = pods.iter().filter(|p| p["status"]["phase"] == "Running").count();
        if running == PODS { Ok(()) } else { Err(format!("{running} of {PODS}")) }
    })?;
    measure(bench, "100 Pods");
    pods::remove_all(bench.api)
}
