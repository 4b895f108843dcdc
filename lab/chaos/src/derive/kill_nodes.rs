//! Completes `chaos kill-nodes` with what the healthy application shows: its checks, their answers and its workloads.

use std::{collections::BTreeSet, time::Duration};

use trellis_proto::patience::stretched;

use super::{
    Candidate, Derived, Live, Subject,
    checks::Permission,
    healthy::{self, MAX_TIMEOUT},
    ports, require_writes,
    writes::Site,
};
use crate::{
    Options, Result,
    backend::ChaosTarget,
    dependencies::Graph,
    environment::credentials,
    objects::Workload,
    output::{console::say, report_directory::ReportDirectory},
    runner::{self, Inspector},
    scenario::{
        DEFAULT_INTERVAL, DEFAULT_TIMEOUT, KillNodes, MAX_NAME_CHARS, Scenario, Survival, document::duration_value,
    },
};

/// There are many derived checks. This is still short enough to see a failover of one second.
const DERIVED_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two requests of all derived checks together.
const DERIVED_SPACING: Duration = Duration::from_millis(40);
/// A node that boots takes CPU time from the other nodes of its lab, and a page that is only slow has not failed.
const DERIVED_TIMEOUT: Duration = Duration::from_secs(3);

impl Subject {
    /// Deploys the manifests, calls `run` with the completed `test`, and removes them.
    ///
    /// Without a Namespace or manifests, the checks are only the subject's requests.
    pub fn with_checks<T>(
        &self,
        lab: &dyn ChaosTarget,
        options: &Options,
        mut test: KillNodes,
        run: impl FnOnce(KillNodes) -> Result<T>,
    ) -> Result<T> {
        if !options.report.as_os_str().is_empty() {
            // If the application does not start, no earlier verdict may remain.
            ReportDirectory::create(&options.report)?;
        }
        test.clone().scenario(lab.topology())?;
        if self.writes.is_some() && self.manifests.is_empty() && !self.allow_writes {
            require_writes(Permission::Reads)?;
        }
        let mut deployment = self.deployment(lab.topology())?;
        let mut document = deployment.document.clone();
        document.set("hook", self.first_hooks(&deployment)?);
        deployment.hooks = document.generated(lab.topology())?.hooks;
        deployment.converge_within = test.converge_within.unwrap_or(deployment.converge_within);
        let inspect = |inspector: &Inspector<'_>| {
            self.complete(&mut test, &deployment, inspector, lab)?;
            Ok(test)
        };
        runner::with_application(lab, &deployment, self.namespace.as_deref(), options, inspect, run)
    }

    fn complete(
        &self,
        test: &mut KillNodes,
        deployment: &Scenario,
        inspector: &Inspector<'_>,
        lab: &dyn ChaosTarget,
    ) -> Result<()> {
        let mut prober = Live::new(inspector, lab.topology()).with_timeout(test.timeout);
        let graph = Graph(inspector.objects.clone());
        let mut survival = test.survival.take().unwrap_or_default();
        survival.wait = test.down.is_none();
        let has_own_data = self.writes.is_some() || !test.data.is_empty();
        let mut workloads = graph.user_workloads();
        let mut candidates = if self.namespace.is_none() && self.manifests.is_empty() {
            survival.application = self.requests.first().map(|request| request.host.clone());
            survival.fixed_limit = true;
            prober.warm_up = deployment.converge_within;
            self.given(&prober.chooser(&graph, Permission::Reads), &ports::all(&graph, |_| true))?
        } else {
            let mut derived = self.examine(deployment, &prober, lab)?;
            if has_own_data {
                derived.candidates.retain(|candidate| candidate.key != "data");
            }
            omit_peer_addresses(&mut derived.candidates, has_own_data);
            describe(&derived, &mut survival);
            workloads = derived.workloads;
            derived.candidates
        };
        let has_commands = self.writes.is_some() || !self.hooks.is_empty();
        let secrets = if has_commands { inspector.secrets(&workloads) } else { Vec::new() };
        let home = self.home(&graph, &workloads);
        let site = Site { image: &self.command_image, namespace: &home, workloads: &workloads, secrets: &secrets };
        for (when, command) in &self.hooks {
            test.hooks.push(site.hook_table(*when, command)?);
        }
        if let Some(commands) = &self.writes {
            let mut table = site.data_table(commands)?;
            let name = survival.application.iter().flat_map(|name| name.chars()).take(MAX_NAME_CHARS);
            // A preset is named after its Service, as the application may be.
            let name = if test.data.is_empty() { name.collect() } else { "the application".to_owned() };
            table.insert("name".to_owned(), name.into());
            for (key, duration) in [("interval", test.interval), ("timeout", test.timeout)] {
                table.extend(duration.map(|duration| (key.to_owned(), duration_value(duration))));
            }
            test.data.push(table);
        }
        survival.left_out.extend(candidates.iter().filter(|one| one.is_used()).filter_map(refused_login));
        survival.left_out.iter().for_each(|check| say(&format!("not checking {check}")));
        let count = candidates.iter().filter(|one| one.is_used()).count() as u32;
        let derived = (DERIVED_INTERVAL.max(DERIVED_SPACING * count), DERIVED_TIMEOUT);
        let (fastest, timeout) = if survival.fixed_limit { (DEFAULT_INTERVAL, DEFAULT_TIMEOUT) } else { derived };
        let (fastest, timeout) = (stretched(fastest), stretched(timeout));
        healthy::pace(&graph, &mut candidates, test.interval, fastest);
        test.interval.get_or_insert(fastest);
        for mut candidate in candidates.into_iter().filter(Candidate::is_used) {
            if candidate.key == "check" {
                let longer = candidate.timeout(timeout).filter(|_| test.timeout.is_none());
                candidate.table.extend(longer.map(|longer| ("timeout".to_owned(), duration_value(longer))));
                if self.requests.iter().any(|request| request.to_string() == candidate.name()) {
                    candidate.table.insert("same_body".to_owned(), true.into());
                }
                test.checks.push(candidate.table);
            } else {
                test.data.push(candidate.table);
            }
        }
        test.timeout.get_or_insert(timeout.min(MAX_TIMEOUT));
        test.requests.retain(|request| !self.requests.contains(request));
        test.deployment = deployment.document.clone();
        test.survival = Some(survival);
        Ok(())
    }

    /// The Namespace in which the user's commands look up short names.
    fn home(&self, graph: &Graph, workloads: &BTreeSet<Workload>) -> String {
        let requested = self.requests.iter().find_map(|request| graph.of_host(&request.host).direct.pop_first());
        let deployed = if self.manifests.is_empty() { None } else { workloads.first().cloned() };
        let found = deployed.or(requested).map(|workload| workload.namespace);
        self.namespace.clone().or(found).unwrap_or_else(|| "default".to_owned())
    }
}

/// Such a Service is for a database's own members, and its clients pass over one that is down.
fn omit_peer_addresses(candidates: &mut [Candidate], has_own_data: bool) {
    if has_own_data || candidates.iter().any(|one| one.is_used() && !one.is_for_peers) {
        for one in candidates.iter_mut().filter(|one| one.is_for_peers) {
            one.omitted.get_or_insert_with(|| "its Service also leads to a member whose node is off".to_owned());
        }
    }
}

fn refused_login(check: &Candidate) -> Option<String> {
    let status = check.table.get("status")?.as_integer().filter(|status| *status >= 300)?;
    let is_read = !check.table.contains_key("body") && !check.table.contains_key("har");
    let why = format!("it answers {status} with --header, so the login may not work");
    (credentials::are_set() && is_read).then(|| format!("what is behind {}: {why}", check.name()))
}

fn describe(derived: &Derived, survival: &mut Survival) {
    survival.application = Some(derived.scenario.name.clone());
    survival.workloads = derived.workloads.iter().map(Survival::full_name).collect();
    survival.health_only = derived.health_only.iter().map(Survival::full_name).collect();
    for candidate in &derived.candidates {
        let Some(why) = &candidate.omitted else { continue };
        survival.left_out.push(format!("{}: {why}", candidate.name()));
    }
}
