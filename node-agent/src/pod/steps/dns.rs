//! Chooses the nameservers for a Pod's resolv.conf. The file is written once per sandbox, so a wrong choice would last.
use super::Step;
pub use crate::runtime::cluster_dns::LastDnsAddress;
use crate::runtime::{cluster_dns::Server, etc};
use std::time::{Duration, Instant};

/// How long netd may lag behind a control plane that serves Services.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Writes the Pod's hosts, resolv.conf and hostname files.
pub(crate) async fn write_etc(step: &Step, pod_ips: &[String]) -> Result<(), String> {
    let servers = cluster_nameservers(step).await;
    let dir = step.dir.etc();
    let written = etc::write(&dir, &step.pod, pod_ips, &servers);
    let omitted = written.map_err(|error| format!("{}: {error}", dir.display()))?;
    for warning in omitted.over_limit {
        step.note(true, "DNSConfigForming", warning, None);
    }
    if !omitted.unreachable.is_empty() {
        let message = format!(
            "The Pod cannot reach the node's resolvers ({}): they are on loopback or link-local, or need IPv6, which it lacks",
            omitted.unreachable.join(", ")
        );
        step.note(true, "NoReachableResolver", message, None);
    }
    Ok(())
}

/// Empty if the Pod gets the node's resolvers.
async fn cluster_nameservers(step: &Step) -> Vec<String> {
    let ctx = &step.ctx;
    if !ctx.cluster_dns.is_empty() || !etc::uses_cluster_dns(&step.pod) {
        return ctx.cluster_dns.clone();
    }
    let deadline = Instant::now() + CATCH_UP_LIMIT;
    loop {
        match ctx.last_dns_address.server(&ctx.netd).await {
            Server::Serving(address) => return vec![address],
            Server::Unsupported => return Vec::new(),
            Server::NotReady => {}
        }
        let (is_listed, address) = ctx.services.read(|known| (known.is_listed(), known.dns_address())).await;
        if !is_listed || Instant::now() >= deadline {
            if is_listed && address.is_none() {
                let message = "Service kube-system/kube-dns has no ClusterIP; this Pod uses the node's resolvers";
                step.note(true, "MissingClusterDNS", message.to_owned(), None);
            }
            return address.iter().map(ToString::to_string).collect();
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}
