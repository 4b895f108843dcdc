//! Examines a healthy application without injecting a fault.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use trellis_model::{AnyObject, Resource};
use trellis_proto::patience::stretched;

use super::{Options, Runner};
use crate::{
    Error, Result, admission,
    application::Application,
    backend::{ChaosTarget, chaos_lock},
    call_graph::CallGraph,
    client::{Answer, Fetched, Finished, NoConnection},
    cluster::Client,
    dependencies::Graph,
    environment::credentials,
    faults, helper,
    objects::{self, Metadata, Objects, Workload},
    observer::Visible,
    scenario::{Request, Scenario},
    traffic::Traffic,
};

const PAGE_LIMIT: Duration = Duration::from_secs(3);

pub(crate) struct Inspector<'a> {
    runner: Runner<'a>,
    options: &'a Options,
    /// Also the ConfigMaps and Ingresses.
    pub objects: Objects,
    /// The objects before the manifests were applied.
    pub older: Objects,
}

/// Deploys the scenario's manifests, calls `inspect` and then `test`, and removes what it deployed.
/// Only `inspect` holds the lab's lock, so that `test` can start runs.
pub(crate) fn with_application<I, T>(
    lab: &dyn ChaosTarget,
    scenario: &Scenario,
    namespace: Option<&str>,
    options: &Options,
    inspect: impl FnOnce(&Inspector<'_>) -> Result<I>,
    test: impl FnOnce(I) -> Result<T>,
) -> Result<T> {
    credentials::load(scenario)?;
    admission::admit(lab, scenario)?;
    let lock = chaos_lock(lab)?;
    let mut application = Application::new(lab, scenario);
    let inspected =
        Inspector::deploy(lab, scenario, namespace, options, &mut application).and_then(|found| inspect(&found));
    drop(lock);
    let result = inspected.and_then(test);
    if options.keep {
        application.keep();
    } else if let Err(error) = application.remove() {
        crate::output::console::say(&format!("cannot remove the test's objects: {error}"));
    }
    result
}

impl Runner<'_> {
    /// Returns the objects from before the deployment.
    fn bring_up(&mut self, application: &mut Application<'_>) -> Result<Objects> {
        faults::heal_all(self.lab)?;
        self.wait_for_nodes()?;
        let mut older = self.observed.lock().history.objects.clone();
        older.extend(list_claims(self.lab, &self.api)?);
        application.deploy()?;
        self.find_namespaces()?;
        self.run_before_hooks()?;
        self.wait_until_healthy()?;
        Ok(older)
    }
}

impl<'a> Inspector<'a> {
    fn deploy(
        lab: &'a dyn ChaosTarget,
        scenario: &'a Scenario,
        namespace: Option<&str>,
        options: &'a Options,
        application: &mut Application<'_>,
    ) -> Result<Self> {
        let mut runner = Runner::new(lab, scenario, options)?;
        runner.progress.done("examining the application");
        runner.namespaces.extend(namespace.map(str::to_owned));
        let older = runner.bring_up(application).inspect_err(|error| runner.report_failed_setup(error, options))?;
        let objects = list_objects(lab, &runner.api)?;
        runner.learn_secrets();
        runner.progress.finish();
        Ok(Self { runner, options, objects, older })
    }

    /// The calls that the workloads' configuration names, and those for which their Pods have connections.
    pub(crate) fn call_graph(&self, workloads: &BTreeSet<Workload>) -> CallGraph {
        let lab = &self.runner.lab;
        let pods = Vec::from_iter(workloads.iter().filter_map(|one| objects::ready_pods(&self.objects, one).next()));
        let mut graph = Graph(self.objects.clone());
        graph.0.extend(self.runner.secrets_of(pods.iter().copied()));
        let mut calls = CallGraph::default();
        for pod in pods {
            let request = helper::Request::Servers { pod_uid: pod.uid().to_owned() };
            let servers: Vec<SocketAddr> = helper::ask(*lab, objects::node_of(pod), &request).unwrap_or_default();
            calls.add_caller(&graph, pod, &servers);
        }
        calls
    }

    /// The Secrets of the workloads' Namespaces, or at least those that their variables come from.
    pub fn secrets(&self, workloads: &BTreeSet<Workload>) -> Vec<AnyObject> {
        let pods = workloads.iter().filter_map(|one| objects::ready_pods(&self.objects, one).next());
        let mut secrets = self.runner.secrets_of(pods);
        for namespace in BTreeSet::from_iter(workloads.iter().map(|one| &one.namespace)) {
            secrets.extend(self.runner.api.list_any(Resource::Secret, namespace, "").unwrap_or_default());
        }
        secrets
    }

    /// Sends the request from the first node.
    pub fn fetch(&self, address: SocketAddr, request: &Request) -> Option<Fetched> {
        let lab = self.runner.lab;
        let fetch = helper::Request::Fetch {
            address,
            request: credentials::add_to(request).into(),
            limit: stretched(PAGE_LIMIT),
        };
        helper::ask(lab, &lab.topology().nodes[0].name, &fetch).ok()?
    }

    /// Runs the scenario's only `[[data]]` once, or its only `[[check]]` from two nodes.
    pub(crate) fn try_check(&self, scenario: &Scenario) -> Result<Vec<Trial>> {
        let Runner { lab, runtime, clock, .. } = &self.runner;
        if scenario.checks.is_empty() {
            let mut runner = Runner::new(*lab, scenario, self.options)?;
            runner.namespaces.clone_from(&self.runner.namespaces);
            let started = runner.application.deploy().and_then(|()| runner.start_data_checks());
            runner.data.stop();
            runner.clean_up(true);
            return started.map(|()| Vec::new());
        }
        let mut traffic = Traffic::new(*lab, scenario, runtime.handle().clone(), clock.clone());
        traffic.dns = faults::dns_server(&self.objects).ok();
        // A NetworkPolicy always admits the Pod's own node.
        let mut trials = Vec::new();
        for node in 0..lab.topology().nodes.len().min(2) {
            let Finished { error, no_connection, answer, latency, .. } = traffic.probe_once(0, node)?;
            trials.push(Trial { answer, latency });
            if no_connection == Some(NoConnection::Refused) {
                return Err(Error::io(&scenario.checks[0].name)(std::io::ErrorKind::ConnectionRefused.into()));
            }
            if let Some(mut why) = error {
                if no_connection == Some(NoConnection::TimedOut) {
                    why += "; if a NetworkPolicy denies the nodes, admit them, or check the Ingress with --url";
                }
                return Err(Error::Format { what: scenario.checks[0].name.clone(), why });
            }
        }
        Ok(trials)
    }
}

/// What checks are derived from.
pub(crate) fn list_objects(lab: &dyn ChaosTarget, api: &Client) -> Result<Objects> {
    let mut objects = Objects::default();
    for kind in objects::KINDS.into_iter().chain([Resource::ConfigMap, Resource::Ingress]) {
        objects.extend(api.list_any(kind, "", "")?);
    }
    let visible = Visible::of(lab);
    objects.0.retain(|_, object| visible.includes(object));
    Ok(objects)
}

/// Only in a lab may a test write without a flag, so only there does it need to know whose claims it uses.
pub(crate) fn list_claims(lab: &dyn ChaosTarget, api: &Client) -> Result<Vec<AnyObject>> {
    if lab.remote().is_some() { Ok(Vec::new()) } else { api.list_any(Resource::PersistentVolumeClaim, "", "") }
}

/// One request that succeeded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trial {
    /// `None` unless it is an HTTP request.
    pub answer: Option<Answer>,
    pub latency: Duration,
}
