//! What an outside client sees when the holder of a virtual IP loses power.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use trellis_model::Resource;

use crate::{
    Bench, Result,
    backend::Backend,
    failover::{add, disable_flap_backoff, revive},
    outside::client::OutsideClient,
    wait,
    workload::{self, web},
};

const NAME: &str = "balanced";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 200);
const LIMIT: Duration = Duration::from_secs(120);
/// Requests are sent one at a time, so this is also the resolution.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// While one endpoint in five is dead, so many successes in a row have a chance of 0.1%.
const STREAK: usize = 30;

/// Every node has a Pod, so each kill also takes an endpoint.
pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    deploy(bench)?;
    let client = OutsideClient::connect(bench.lab)?;
    let server = SocketAddr::from((ADDRESS, web::SERVICE_PORT));
    let request = || client.get(server, REQUEST_TIMEOUT).map_err(|error| error.to_string());
    let (mut first, mut steady) = (Vec::new(), Vec::new());
    for round in 0..bench.request.failovers {
        bench.progress.now(&format!("holder killed, {} of {}", round + 1, bench.request.failovers));
        let mut pages = BTreeSet::new();
        wait::until("an answer from every node's Pod", LIMIT, || {
            pages.insert(request()?.body);
            if pages.len() >= bench.lab.topology().nodes.len() { Ok(()) } else { Err(format!("only {pages:?}")) }
        })?;
        let holder = holder(bench)?;
        let begin = Instant::now();
        bench.lab.kill(&holder)?;
        wait::until("an answer after the holder's death", LIMIT, request)?;
        first.push(begin.elapsed().as_secs_f64());
        steady.push(wait::until("no more failed requests", LIMIT, || {
            let since = begin.elapsed().as_secs_f64();
            (0..STREAK).try_for_each(|_| request().map(drop)).map(|()| since)
        })?);
        revive(bench, &holder)?;
    }
    add(bench, "virtual IP's holder killed to first answer", &first, 2.0);
    add(bench, "virtual IP's holder killed to last failure", &steady, 2.0);
    bench.api.remove(Resource::Service, "default", NAME, None)?;
    bench.api.remove(Resource::DaemonSet, "default", NAME, None)?;
    bench.api.set_setting("load-balancer-pool", None)
}

fn deploy(bench: &Bench<'_>) -> Result<()> {
    disable_flap_backoff(bench)?;
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    bench.api.set_setting("load-balancer-pool", Some(&ADDRESS.to_string()))?;
    let (mut pods, mut service) = (web::deployment(NAME, 0), web::service(NAME));
    pods["kind"] = "DaemonSet".into();
    pods["spec"] = serde_json::json!({"selector": pods["spec"]["selector"], "template": pods["spec"]["template"]});
    service["spec"]["type"] = "LoadBalancer".into();
    bench.api.apply(&pods)?;
    bench.api.apply(&service)
}

fn holder(bench: &Bench<'_>) -> Result<String> {
    wait::until("a holder", LIMIT, || {
        let all_services = bench.api.objects(Resource::Service, "default");
        let service =
            bench.api.wait(all_services.get_opt(NAME)).map_err(|error| error.to_string())?.unwrap_or_default();
        let mut conditions = service["status"]["conditions"].as_array().into_iter().flatten();
        let held = conditions.find(|condition| condition["type"] == "trellis.dev/VirtualIPHeld");
        held.and_then(|held| held["message"].as_str()).map(str::to_owned).ok_or_else(|| service["status"].to_string())
    })
}
