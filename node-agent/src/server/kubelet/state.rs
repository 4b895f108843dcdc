//! The kubelet's metrics that are derived from the agent's state at each scrape.

use jiff::Timestamp;
use trellis_pod_machine::status::is_terminal;
use trellis_proto::renewal::{self, Validity};
use trellis_proto::tls::Credentials;
use trellis_proto::version::git_version;

use super::exposition::Exposition;
use crate::context::Context;
use crate::volume::used;

pub(super) fn write(out: &mut Exposition, ctx: &Context, credentials: &Credentials) {
    out.gauge("kubernetes_build_info", "The Kubernetes version").sample(&[("git_version", &git_version())], 1);
    out.gauge("kubelet_node_name", "The node's name").sample(&[("node", &ctx.node_name)], 1);
    let mut evictions = out.counter("kubelet_evictions", "Pods that the agent has evicted");
    for (signal, count) in ctx.pressure.evictions() {
        evictions.sample(&[("eviction_signal", signal)], count);
    }
    write_pods(out, ctx);
    write_volume_counts(out, ctx);
    write_certificate(out, credentials);
}

fn write_pods(out: &mut Exposition, ctx: &Context) {
    let pods = ctx.registry.all();
    let containers = || pods.iter().flat_map(|pod| &pod.containers);
    let running = pods.iter().filter(|pod| pod.attached).count();
    out.gauge("kubelet_running_pods", "Pods that have a sandbox").sample(&[], running);
    let mut states = out.gauge("kubelet_running_containers", "Containers by state");
    states.sample(&[("container_state", "running")], containers().filter(|c| c.running).count());
    states.sample(&[("container_state", "created")], containers().filter(|c| c.starting).count());
    let exited = containers().filter(|c| c.attempts > 0 && !c.running && !c.starting).count();
    states.sample(&[("container_state", "exited")], exited);
    let mut exits = out.metric("kubelet_terminated_containers_total", "Container exits since the agent started");
    for (exit, count) in ctx.registry.terminations.totals() {
        let code = exit.exit_code.to_string();
        exits.sample(&[("container_type", exit.container_type), ("exit_code", &code), ("reason", &exit.reason)], count);
    }
}

fn write_volume_counts(out: &mut Exposition, ctx: &Context) {
    let (mut desired, mut actual) = (0, 0);
    for view in ctx.registry.all().iter().filter(|view| !is_terminal(&view.pod)) {
        let count = used::at_start(&view.pod).len();
        desired += count;
        if view.attached {
            actual += count;
        }
    }
    let help = "The volumes of unfinished Pods (desired), and of those that have a sandbox (actual)";
    let mut volumes = out.gauge("volume_manager_total_volumes", help);
    volumes.sample(&[("state", "desired_state_of_world")], desired);
    volumes.sample(&[("state", "actual_state_of_world")], actual);
}

/// The agent has one certificate where a kubelet has a client's and a server's.
fn write_certificate(out: &mut Exposition, credentials: &Credentials) {
    for name in ["kubelet_certificate_manager_client_expiration_renew_errors", "kubelet_server_expiration_renew_errors"]
    {
        out.counter(name, "Failures to renew the agent's certificate").sample(&[], renewal::failures());
    }
    let Some(validity) = Validity::of_der(&credentials.certificate_der()) else { return };
    let seconds_left = validity.not_after - Timestamp::now().as_second();
    for name in ["kubelet_certificate_manager_client_ttl_seconds", "kubelet_certificate_manager_server_ttl_seconds"] {
        out.gauge(name, "The time until the agent's certificate expires").sample(&[], seconds_left);
    }
}
