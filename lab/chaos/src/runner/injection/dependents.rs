//! With `resilience`: examines the workloads that depend on a fault's target, where no check would show the damage.

use std::{net::SocketAddr, time::Duration};

use trellis_model::k8s_openapi::api::core::v1::{Container, Pod};

use super::{Batch, Runner};
use crate::{
    Result,
    client::Fetched,
    environment::host,
    faults::Calls,
    helper,
    job::Job,
    objects::{self, Metadata, Workload, items, text},
    record::{Contact, FaultKind},
    scenario::{Http, Request, request::Trust},
};

const PROBE_LIMIT: Duration = Duration::from_secs(5);

enum Liveness {
    Passed,
    Failed(String),
}

impl Runner<'_> {
    /// Call it just before the fault ends. A probe's own period may be much longer than the fault.
    pub(super) fn probe_dependents(&mut self, record: usize) {
        let fault = &self.faults[record];
        if !self.scenario.resilience || !fault.call_effect().fails_at_once() {
            return;
        }
        let mut failed = Vec::new();
        for workload in
            self.scope.application.iter().filter(|one| fault.impacts.iter().all(|hit| hit.workload != **one))
        {
            if let Some(Liveness::Failed(why)) = self.liveness(workload) {
                failed.push((workload.clone(), why));
            }
        }
        if let Some(dependency) = &mut self.faults[record].dependency {
            dependency.failed_liveness = failed;
        }
    }

    /// Call it when the latest fault has healed. Returns whether all of its callers call again.
    pub(super) fn follow_dependents(&mut self) -> Result<bool> {
        let Some(fault) = self.faults.last().filter(|_| self.scenario.resilience) else { return Ok(true) };
        let Some(mut dependency) = fault.dependency.clone() else { return Ok(true) };
        dependency.failed_liveness.retain(|(workload, _)| matches!(self.liveness(workload), Some(Liveness::Passed)));
        let (calls, mut stopped) = (Calls::of(&self.scenario.faults[fault.entry]), Vec::new());
        if fault.kind == FaultKind::Reset
            && calls.is_watched()
            && self.unconverged.is_empty()
            && self.unrecovered.is_empty()
        {
            let cx = self.context(&Batch::default(), 0);
            let _ = self.poll(self.scenario.converge_within, || {
                stopped = self.callers.lock().silent(&cx, &calls);
                stopped.retain(|caller| dependency.contacts.contains(&(caller.clone(), Contact::Met)));
                let Some(caller) = stopped.first() else { return Ok(()) };
                self.announce_wait(&format!("{caller} has not reconnected to {}", dependency.name));
                Err(())
            })?;
        }
        dependency.contacts.retain(|(caller, _)| !stopped.contains(caller));
        dependency.contacts.extend(stopped.iter().map(|caller| (caller.clone(), Contact::Stopped)));
        if let Some(fault) = self.faults.last_mut() {
            fault.dependency = Some(dependency);
        }
        Ok(stopped.is_empty())
    }

    /// Runs the HTTP and exec probes of one Pod. `None` if they give no answer, which the test's load can cause.
    fn liveness(&self, workload: &Workload) -> Option<Liveness> {
        let is_allowed = |pod: &&Pod| self.lab.topology().node(objects::node_of(pod)).is_ok();
        let pod = objects::ready_pods(&self.scope.graph.0, workload).find(is_allowed)?;
        // An earlier fault may have replaced it.
        let current = objects::ready_pods(&self.observed.lock().history.objects, workload).find(is_allowed).cloned();
        let pod = current.as_ref().unwrap_or(pod);
        let results = objects::pod_spec(pod).containers.iter().filter_map(|container| self.run_probe(pod, container));
        results.min_by_key(|result| matches!(result, Liveness::Passed))
    }

    fn run_probe(&self, pod: &Pod, container: &Container) -> Option<Liveness> {
        let probe = container.liveness_probe.as_ref()?;
        if let Some(exec) = &probe.exec {
            let mut command =
                host::cli(self.lab, &["exec", "-n", pod.namespace(), pod.name(), "-c", &container.name, "--"]);
            command.args(items(&exec.command));
            let code = Job::start(command).ok()?.wait(PROBE_LIMIT).ok()?.code;
            return Some(if code == 0 { Liveness::Passed } else { Liveness::Failed(format!("exit code {code}")) });
        }
        let get = probe.http_get.as_ref().filter(|get| text(&get.host).is_empty())?;
        let http = Http {
            path: format!("/{}", text(&get.path).trim_start_matches('/')),
            tls: (text(&get.scheme) == "HTTPS").then_some(Trust::Any),
            headers: items(&get.http_headers).map(|header| (header.name.clone(), header.value.clone())).collect(),
            ..Http::default()
        };
        let (host, port) = (objects::pod_ip(pod), objects::port_number(&get.port, &objects::pod_spec(pod).containers)?);
        let request = Box::new(Request { host: host.to_owned(), port, http: Some(http) });
        let fetch =
            helper::Request::Fetch { address: SocketAddr::new(host.parse().ok()?, port), request, limit: PROBE_LIMIT };
        let status = helper::ask::<Option<Fetched>>(self.lab, objects::node_of(pod), &fetch).ok()??.status;
        Some(if status < 400 { Liveness::Passed } else { Liveness::Failed(format!("HTTP status {status}")) })
    }
}
