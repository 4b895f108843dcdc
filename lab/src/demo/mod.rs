//! `trellis-lab demo`: runs three replicas of a locally built web application behind a Service, cuts a node's power,
//! and prints a timeline of the cluster's events until the Service reaches three replicas again.

mod client;
mod timeline;
mod watchers;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_model::Resource;
use trellis_proto::{node_config::Role, patience::stretched};

use self::{timeline::Timeline, watchers::Watchers};
use trellis_lab_core::{
    Error, Result,
    backend::{Backend, Power},
    base::{
        layout::Layout,
        progress::Progress,
        topology::{Node, Topology},
        wait,
    },
    cluster::{
        Api,
        api::{condition, is_lost},
        up,
        workload::web,
    },
    lifecycle::nodes_with,
};

/// The name of the Deployment and of the Service.
const NAME: &str = "web";
const REPLICAS: usize = 3;
/// The aim is five seconds; after this the demonstration has failed.
const LIMIT: Duration = Duration::from_secs(60);
/// A Pod on a live node answers within milliseconds.
const ASK_LIMIT: Duration = Duration::from_secs(1);
/// How long the demo waits for its client once the cluster has recovered. Without a reset, that would be forever.
const CLIENT_LIMIT: Duration = Duration::from_secs(10);

/// One of the application's Pods.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pod {
    name: String,
    uid: String,
    node: String,
    address: String,
}

struct Failover<'a> {
    victim: &'a str,
    before: &'a [Pod],
    /// How many Pods ran on the victim.
    lost: usize,
    service: SocketAddr,
    /// The node that sends the probes.
    client: &'a str,
}

/// Everything the demonstration needs at hand.
struct Stage<'a> {
    backend: &'a dyn Backend,
    layout: &'a Layout,
    bin_dir: &'a Path,
    api: Api,
}

/// Runs it; the cluster stays up. With `kill` false all nodes stay alive.
pub fn run(backend: &dyn Backend, layout: &Layout, bin_dir: &Path, kill: bool) -> Result<()> {
    if kill {
        spare_nodes(backend.topology())?;
    }
    let stage = Stage { backend, layout, bin_dir, api: Api::open(&layout.contexts())? };
    stage.make_whole()?;
    stage.refuse_to_overwrite()?;
    stage.deploy()?;
    let pods = stage.wait_for_pods()?;
    stage.ask_each(&pods)?;
    stage.show_service(&pods)?;
    let victim = if kill { Some(stage.kill_one(&pods)?) } else { None };
    stage.say_what_to_try(victim.as_deref());
    Ok(())
}

impl Stage<'_> {
    /// A demonstration may be repeated: the node that the last one killed comes back first.
    fn make_whole(&self) -> Result<()> {
        for node in &self.backend.topology().nodes {
            match self.backend.power(&node.name)? {
                Power::On => continue,
                Power::Off => up::restart(self.backend, self.layout, &node.name)?,
                Power::Paused => self.backend.resume(&node.name)?,
            }
            println!("0. {} is back\n", node.name);
        }
        up::wait_ready(&self.api, self.backend.topology(), &Progress::quiet())
    }

    /// The user's own application may have the demo's name.
    fn refuse_to_overwrite(&self) -> Result<()> {
        let marks = [
            (Resource::Deployment, web::deployment(NAME, 3), "/spec/template/spec/containers/0/image"),
            (Resource::Service, web::service(NAME), "/spec/ports/0/targetPort"),
            (Resource::Service, web::service(NAME), "/spec/selector"),
        ];
        for (kind, own, field) in marks {
            let existing = self.api.wait(self.api.objects(kind, "default").get_opt(NAME))?;
            if existing.is_some_and(|existing| existing.pointer(field) != own.pointer(field)) {
                let what = format!("the demo would overwrite your {kind} {NAME} in the namespace default");
                return Err(Error::lacking(what, "delete that, or run the demo in another lab"));
            }
        }
        Ok(())
    }

    fn deploy(&self) -> Result<()> {
        println!("1. Building an image locally, without a registry");
        let archive = web::write_archive(&self.layout.root)?;
        self.trellis(&["image", "import", &archive.display().to_string(), "--all-nodes"])?;
        println!("\n2. A Deployment of {REPLICAS} replicas, and a Service");
        let manifest = self.layout.root.join("demo-web.json");
        let objects =
            json!({"apiVersion": "v1", "kind": "List", "items": [web::service(NAME), web::deployment(NAME, 3)]});
        let text = serde_json::to_vec_pretty(&objects).map_err(|e| Error::format("the manifest", e))?;
        std::fs::write(&manifest, text).map_err(Error::io(manifest.display().to_string()))?;
        self.trellis(&["apply", "-f", &manifest.display().to_string()])
    }

    /// Runs the command line as a person would, showing what is typed.
    fn trellis(&self, args: &[&str]) -> Result<()> {
        println!("$ trellis {}", args.join(" "));
        let mut command = self.layout.cli_command(&self.bin_dir.join("trellis"));
        let status = command.args(args).stdin(Stdio::null()).status().map_err(Error::io("run trellis"))?;
        if status.success() {
            return Ok(());
        }
        Err(Error::command(format!("trellis {}", args.join(" ")), status, String::new()))
    }

    fn pods(&self) -> Result<Vec<Pod>> {
        let selected = self.api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
        let pods = self.api.wait(selected.list())?.items;
        Ok(pods.iter().filter(|p| is_serving(p)).filter_map(Pod::of).collect())
    }

    fn wait_for_pods(&self) -> Result<Vec<Pod>> {
        let begin = Instant::now();
        let pods = wait::until("three Ready Pods on running nodes", stretched(LIMIT), || {
            // After an earlier run, the returning node's Pod and its replacement overlap for a moment.
            let selected = self.api.objects(Resource::Pod, "default").labels(&format!("app={NAME}"));
            let all = self.api.wait(selected.list()).map_err(|e| e.to_string())?.items;
            let settled = all.iter().filter(|p| p["metadata"]["deletionTimestamp"].is_null()).count() == REPLICAS;
            let pods = self.pods().map_err(|e| e.to_string())?;
            if settled && pods.len() == REPLICAS {
                Ok(pods)
            } else {
                Err(format!("{} of {REPLICAS} are Ready", pods.len()))
            }
        })?;
        println!("   Ready after {:.2} s:", begin.elapsed().as_secs_f64());
        for pod in &pods {
            println!("   {:<28} {:<14} on {}", pod.name, pod.address, pod.node);
        }
        Ok(pods)
    }

    fn alive(&self) -> Result<Vec<String>> {
        Ok(nodes_with(self.backend, Power::On)?.into_iter().map(|node| node.name.clone()).collect())
    }

    fn ask(&self, pod: &Pod, from: &str) -> Result<String> {
        let address: std::net::IpAddr =
            pod.address.parse().map_err(|_| Error::format(format!("the address of {}", pod.name), &pod.address))?;
        let answer = self.backend.http_get(from, SocketAddr::new(address, web::PORT), "/", stretched(ASK_LIMIT))?;
        Ok(answer.body.trim().to_owned())
    }

    fn ask_each(&self, pods: &[Pod]) -> Result<()> {
        println!("\n3. Requesting each Pod by its IP address from another node");
        let alive = self.alive()?;
        for pod in pods {
            let from = alive.iter().find(|n| **n != pod.node).unwrap_or(&pod.node);
            let answer = wait::until(&format!("an answer of {}", pod.name), stretched(LIMIT), || {
                self.ask(pod, from).map_err(|e| e.to_string())
            })?;
            println!("   {from} asks {:<14} -> {answer}", pod.address);
        }
        Ok(())
    }

    fn service_address(&self) -> Result<SocketAddr> {
        let service = self.api.wait(self.api.objects(Resource::Service, "default").get_opt(NAME))?.unwrap_or_default();
        let ip = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse().ok());
        let ip = ip.ok_or_else(|| Error::Format { what: format!("Service {NAME}"), why: "no ClusterIP".to_owned() })?;
        Ok(SocketAddr::new(ip, web::SERVICE_PORT))
    }

    /// Sends requests to the Service until each of `pods` has answered one. Returns the answers.
    fn reach_all(&self, address: SocketAddr, pods: &[Pod], from: &str) -> Result<BTreeSet<String>> {
        let mut answers = BTreeSet::new();
        wait::until(&format!("an answer of each Pod through Service {NAME}"), stretched(LIMIT), || {
            let answer = self.backend.http_get(from, address, "/", stretched(ASK_LIMIT)).map_err(|e| e.to_string())?;
            answers.insert(answer.body.trim().to_owned());
            let missing = pods.iter().find(|pod| !answers.iter().any(|answer| answer.contains(&pod.name)));
            missing.map_or(Ok(()), |pod| Err(format!("none from {}", pod.name)))
        })?;
        Ok(answers)
    }

    fn show_service(&self, pods: &[Pod]) -> Result<()> {
        let Some(client) = pods.first() else { return Ok(()) };
        println!("\n4. The Service gives them one address and one name");
        let address = self.service_address()?;
        let answers = self.reach_all(address, pods, &client.node)?;
        for answer in answers {
            println!("   {address} -> {answer}");
        }
        self.trellis(&["exec", &client.name, "--", "wget", "-qO-", &format!("http://{NAME}")])
    }

    /// A node that carries a Pod and can be lost.
    fn choose_victim(&self, pods: &[Pod]) -> Result<String> {
        let spare = spare_nodes(self.backend.topology())?;
        let carries = |node: &&&Node| pods.iter().any(|p| p.node == node.name);
        let what = "no Pod of the demo runs on a node that can be killed without losing quorum";
        let how = "`demo --no-kill` skips the kill; or create the lab with more --workers";
        spare.iter().find(carries).map(|n| n.name.clone()).ok_or_else(|| Error::lacking(what, how))
    }

    fn kill_one(&self, before: &[Pod]) -> Result<String> {
        let victim = self.choose_victim(before)?;
        let lost = before.iter().filter(|p| p.node == victim).count();
        println!("\n5. {victim} loses its power, and {lost} of the Pods with it");
        let observers: Vec<String> = self.alive()?.into_iter().filter(|n| *n != victim).collect();
        let service = self.service_address()?;
        let (mut watchers, mut timeline) = self.observe(&victim, &observers, before)?;

        println!("$ trellis-lab kill {victim}");
        timeline.start(Instant::now());
        self.backend.kill(&victim)?;
        let failover = Failover { victim: &victim, before, lost, service, client: &observers[0] };
        let recovered = self.record_recovery(&failover, &mut watchers, &mut timeline);
        for line in timeline.lines() {
            println!("{line}");
        }
        recovered?;
        Ok(victim)
    }

    /// Returns once every watch is open. None uses the victim, so that no time includes the demo's own reconnection.
    fn observe(&self, victim: &str, observers: &[String], pods: &[Pod]) -> Result<(Watchers<'_>, Timeline)> {
        let survivors = self.backend.topology().control_planes().filter(|node| node.name != victim);
        self.api.connection().set_endpoints(survivors.map(|node| self.backend.api_endpoint(&node.name)).collect());
        let sockets: Vec<_> = observers.iter().filter_map(|n| self.backend.membership_socket(n)).collect();
        let mut timeline = Timeline::new(victim, sockets.len());
        let survivor = pods.iter().find(|pod| pod.node != victim);
        let connected = survivor.zip(pods.iter().find(|pod| pod.node == victim));
        if let Some((from, to)) = connected {
            println!("   A client on {} waits on an open connection to {}, with no timeout", from.node, to.name);
            timeline.expect_client();
        }
        let mut watchers = Watchers::start(&self.api, sockets, victim, NAME, connected);
        if !watchers.record_until(&mut timeline, stretched(LIMIT), Timeline::is_synced)? {
            let what = format!("the client to connect, and the API and every node's netd to report {victim} alive");
            return Err(Error::deadline(what, stretched(LIMIT), "not all did; check `trellis-lab status`"));
        }
        Ok((watchers, timeline))
    }

    fn record_recovery(
        &self,
        failover: &Failover<'_>,
        watchers: &mut Watchers<'_>,
        timeline: &mut Timeline,
    ) -> Result<()> {
        let Failover { victim, before, lost, service, client } = *failover;
        let limit = stretched(LIMIT);
        if !watchers.record_until(timeline, limit, |timeline| timeline.ready_replacements() >= lost)? {
            let last = format!("{} Ready", timeline.ready_replacements());
            return Err(Error::deadline(format!("{lost} replacements for the Pods of {victim}"), limit, last));
        }
        let pods = self.wait_for_replacements(victim)?;
        for pod in pods.iter().filter(|p| !before.contains(p)) {
            let began = Instant::now();
            let answer = wait::until(&format!("an answer of {}", pod.name), limit, || {
                self.ask(pod, client).map_err(|e| e.to_string())
            })?;
            timeline.record_probe(began..=Instant::now(), format!("answering: {answer}"));
        }
        let began = Instant::now();
        self.reach_all(service, &pods, client)?;
        let reached = format!("the Service at {service} reaches all {} Pods", pods.len());
        timeline.record_probe(began..=Instant::now(), reached);
        // Last, so that a slow observer does not delay the probes. What is never observed gets no line.
        watchers.record_until(timeline, limit, Timeline::is_known_everywhere)?;
        watchers.record_until(timeline, stretched(CLIENT_LIMIT), |timeline| !timeline.client_waits()).map(drop)
    }

    fn wait_for_replacements(&self, victim: &str) -> Result<Vec<Pod>> {
        wait::until("three Ready Pods elsewhere", stretched(LIMIT), || {
            let pods: Vec<Pod> = self.pods().map_err(|e| e.to_string())?;
            let living: Vec<Pod> = pods.into_iter().filter(|p| p.node != victim).collect();
            if living.len() >= REPLICAS { Ok(living) } else { Err(format!("{} Ready", living.len())) }
        })
    }

    fn say_what_to_try(&self, victim: Option<&str>) {
        let name = &self.backend.topology().name;
        let command = self.backend.command();
        println!("\nThe cluster is still running (context {}). Try:", self.backend.context());
        if which::which("trellis").is_err() {
            println!("  export PATH={}:$PATH", self.bin_dir.display());
        }
        println!("  trellis get pods -o wide");
        println!("  trellis get nodes");
        println!("  trellis describe service {NAME}");
        println!("  trellis scale deployment {NAME} --replicas=6");
        println!("  trellis logs deployment/{NAME}");
        if let Some(victim) = victim {
            println!("  {command} start {victim}");
        }
        println!("  {command} partition n1 / n2   (and: heal)");
        let or = if name == "lab" { "                   (or: make lab-down)" } else { "" };
        println!("  {command} down{or}");
    }
}

/// The nodes of which the cluster can lose one: another is left to run Pods, and a majority of the members. Workers first,
/// so that the first lesson is about Pods and not about Raft.
fn spare_nodes(topology: &Topology) -> Result<Vec<&Node>> {
    let members = topology.control_planes().count();
    let can_lose_a_member = members > members / 2 + 1;
    let workers = topology.nodes.iter().filter(|n| !n.is_control_plane());
    let others = |n: &&Node| topology.nodes.iter().any(|o| o.name != n.name && o.roles.contains(&Role::Worker));
    let members_too = topology.control_planes().filter(|_| can_lose_a_member);
    let spare: Vec<&Node> = workers.chain(members_too).filter(others).collect();
    if spare.is_empty() {
        return Err(Error::Lacking {
            what: format!(
                "lab {} can lose none of its {} nodes: a majority of its {members} control-plane nodes must stay, \
                 and a node for Pods",
                topology.name,
                topology.nodes.len()
            ),
            how: "`demo --no-kill` skips the kill; or create the lab with `up --workers 2`".to_owned(),
        });
    }
    Ok(spare)
}

impl Pod {
    fn of(object: &Value) -> Option<Self> {
        Some(Self {
            name: object["metadata"]["name"].as_str()?.to_owned(),
            uid: object["metadata"]["uid"].as_str()?.to_owned(),
            node: object["spec"]["nodeName"].as_str()?.to_owned(),
            address: object["status"]["podIP"].as_str()?.to_owned(),
        })
    }
}

/// Ready, and neither lost nor on its way out.
fn is_serving(pod: &Value) -> bool {
    condition(pod, "Ready") == Some("True") && !is_lost(pod) && pod["metadata"]["deletionTimestamp"].is_null()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_what_the_cluster_can_lose_is_killed() {
        for (control_planes, workers, want) in [
            (1, 0, None),
            (1, 2, Some(vec!["n2", "n3"])),
            (3, 0, Some(vec!["n1", "n2", "n3"])),
            (3, 1, Some(vec!["n4", "n1", "n2", "n3"])),
        ] {
            let topology = Topology::simple("t", control_planes, workers).unwrap();
            let spare = spare_nodes(&topology).ok();
            let names = spare.map(|nodes| nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>());
            assert_eq!(names, want, "{control_planes} and {workers}");
        }
        let told = spare_nodes(&Topology::simple("t", 1, 0).unwrap()).unwrap_err().to_string();
        assert!(told.contains("--no-kill"), "{told}");
    }
}
