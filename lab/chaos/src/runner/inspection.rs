//! Examines a healthy application without injecting a fault.

use std::{net::SocketAddr, time::Duration};

use trellis_model::Resource;
use trellis_proto::patience::stretched;

use super::{Options, Runner};
use crate::{
    Error, Result,
    application::Application,
    backend::{ChaosBackend, chaos_lock},
    client::Fetched,
    cluster::Client,
    credentials, faults, helper,
    objects::{self, Objects},
    remote::{self, Visible},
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
    lab: &dyn ChaosBackend,
    scenario: &Scenario,
    options: &Options,
    inspect: impl FnOnce(&Inspector<'_>) -> Result<I>,
    test: impl FnOnce(I) -> Result<T>,
) -> Result<T> {
    remote::admit(lab, scenario)?;
    let lock = chaos_lock(lab)?;
    let mut application = Application::new(lab, scenario);
    let inspected = Inspector::deploy(lab, scenario, options, &mut application).and_then(|found| inspect(&found));
    drop(lock);
    let result = inspected.and_then(test);
    if options.keep {
        application.keep();
    } else if let Err(error) = application.remove() {
        crate::series::say(&format!("cannot remove the test's objects: {error}"));
    }
    result
}

impl<'a> Inspector<'a> {
    fn deploy(
        lab: &'a dyn ChaosBackend,
        scenario: &'a Scenario,
        options: &'a Options,
        application: &mut Application<'_>,
    ) -> Result<Self> {
        let runner = Runner::new(lab, scenario, options)?;
        runner.progress.done("examining the application");
        faults::heal_all(lab)?;
        runner.wait_for_nodes()?;
        let older = runner.observed.lock().history.objects.clone();
        application.deploy()?;
        runner.wait_until_healthy()?;
        let objects = list_objects(lab, &runner.api)?;
        runner.progress.finish();
        Ok(Self { runner, options, objects, older })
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

    /// Runs the scenario's only `[[check]]` or `[[data]]` once.
    pub fn try_check(&self, scenario: &Scenario) -> Result<()> {
        let Runner { lab, runtime, clock, .. } = &self.runner;
        if scenario.checks.is_empty() {
            let mut runner = Runner::new(*lab, scenario, self.options)?;
            let started = runner.application.deploy().and_then(|()| runner.start_data_checks());
            runner.data.stop();
            runner.clean_up(true);
            return started;
        }
        let mut traffic = Traffic::new(*lab, scenario, runtime.handle().clone(), clock.clone());
        traffic.dns = faults::dns_server(&self.objects).ok();
        // A NetworkPolicy always admits the Pod's own node.
        for node in 0..lab.topology().nodes.len().min(2) {
            if let Some(mut why) = traffic.probe_once(0, node)? {
                if why.starts_with("connecting timed out") {
                    why += "; if a NetworkPolicy denies the nodes, admit them, or check the Ingress with --url";
                }
                return Err(Error::Format { what: scenario.checks[0].name.clone(), why });
            }
        }
        Ok(())
    }
}

/// What checks are derived from.
pub(crate) fn list_objects(lab: &dyn ChaosBackend, api: &Client) -> Result<Objects> {
    let mut objects = Objects::default();
    for kind in objects::KINDS.into_iter().chain([Resource::ConfigMap, Resource::Ingress]) {
        objects.extend(api.list_any(kind, "", "")?);
    }
    let visible = Visible::of(lab);
    objects.0.retain(|_, object| visible.includes(object));
    Ok(objects)
}
