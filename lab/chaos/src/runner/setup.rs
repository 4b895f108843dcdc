//! Everything before the first fault, and the cleanup after the last.

use std::time::Instant;

use serde_json::json;
use trellis_model::{Resource, k8s_openapi::api::core::v1::Namespace};

use super::Runner;
use crate::{
    Error, Result,
    checks::{
        api_clients::ApiClients,
        canary::{self, NAMESPACE},
        convergence,
    },
    cluster::decode,
    data,
    diagnostics::logs::PodLogs,
    environment::{host, timing},
    faults,
    objects::Objects,
    report::printable,
    scenario::When,
};

impl Runner<'_> {
    pub(super) fn set_up(&mut self) -> Result<()> {
        let (lab, scenario) = (self.lab, self.scenario);
        self.progress.done(&format!("{}, seed {}", printable(&scenario.name), self.seed));
        self.progress.now("healing earlier faults");
        faults::heal_all(lab)?;
        host::write_kubeconfig(lab)?;
        for fault in &scenario.faults {
            faults::check_support(lab, fault).map_err(|error| Error::format(&fault.origin, error))?;
        }
        self.wait_for_nodes()?;
        timing::apply(self.timing, lab)?;
        self.wait_for_nodes()?;
        self.progress.now("deploying");
        self.delete_namespace()?;
        self.application.deploy()?;
        self.find_namespaces()?;
        self.wait("the removal of an earlier test's objects", || match self.api.get::<Namespace>("", NAMESPACE) {
            Ok(Some(_)) if lab.remote().is_none() => Err(format!("namespace {NAMESPACE} is terminating")),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        })?;
        self.run_before_hooks()?;
        if scenario.cluster_checks {
            self.api.apply(decode::<Namespace>(&json!({"metadata": {"name": NAMESPACE}}))?)?;
            canary::deploy(&self.api)?;
        }
        let mut services = Objects::default();
        services.extend(self.api.list_any(Resource::Service, "", "")?);
        self.traffic.dns = faults::dns_server(&services).ok();
        self.resolve_outside(&[When::Before])?;
        self.check_before()?;
        // A `before` check may have set the pool.
        self.resolve_outside(&[When::During, When::After])?;
        self.traffic.start()?;
        self.wait_until_healthy()?;
        self.wait("the checks to pass before the first fault", || {
            self.traffic.all_pass()?;
            if scenario.cluster_checks { self.traffic.recorded.lock().canaries.working() } else { Ok(()) }
        })?;
        self.learn_secrets();
        self.check_return_hooks()?;
        self.start_data_checks()?;
        self.wait_until_healthy()?;
        self.scope = self.find_scope()?;
        self.scope.survival = self.survival_rules()?;
        self.check_targets(&scenario.faults)?;
        self.record_healthy_pages()?;
        let (reader, workloads) = (self.api.logs(), self.scope.application.clone());
        self.pod_logs = Some(PodLogs::follow(self.runtime.handle(), reader, self.observed.clone(), workloads));
        if scenario.cluster_checks {
            let connection = self.api.lab_api()?.connection();
            self.api_clients = Some(ApiClients::start(self.runtime.handle(), connection, &self.members, &self.clock)?);
        }
        self.progress.done("the cluster is healthy and all checks pass");
        Ok(())
    }

    /// Workloads are not waited for: the scenario may be about to replace them, or to import their images.
    pub(super) fn wait_for_nodes(&self) -> Result<()> {
        let since = Instant::now();
        self.wait("all nodes before the first fault", || {
            let observed = self.observed.lock();
            let (objects, topology) = (&observed.history.objects, self.lab.topology());
            let problems = convergence::node_problems(objects, observed.control_plane(since), topology);
            if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
        })
    }

    fn delete_namespace(&self) -> Result<()> {
        data::remove_all(&self.api)?;
        // There, a Namespace of this name is the user's.
        if self.lab.remote().is_some() {
            return Ok(());
        }
        self.api.delete::<Namespace>("", NAMESPACE, None)
    }

    pub(super) fn clean_up(&self, keep: bool) {
        self.progress.now("cleaning up");
        if keep {
            self.application.keep();
        }
        let removed = self.delete_namespace().and_then(|()| if keep { Ok(()) } else { self.application.remove() });
        if let Err(error) = removed {
            self.progress.done(&format!("cannot remove the test's objects: {error}"));
        }
        if let Err(error) = timing::restore(self.lab) {
            self.progress.done(&format!("cannot restore the lab's timing: {error}"));
        }
        self.progress.finish();
    }
}
