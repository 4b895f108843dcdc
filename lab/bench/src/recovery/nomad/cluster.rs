//! A Nomad cluster on the nodes of a lab. Every node is a client, and the control-plane nodes are also servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use trellis_proto::node_config::Role;

use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    cgroup, memory,
    node::control::DaemonSpec,
    topology::{Node, Topology},
    wait,
};

const DAEMON: &str = "nomad";
const HTTP_PORT: u16 = 4646;
const LIMIT: Duration = Duration::from_secs(180);
const REQUEST_LIMIT: Duration = Duration::from_secs(5);
/// One process without a container, on a node that is not a server.
const JOB: &str = r#"
job "survivor" {
  constraint {
    attribute = "${node.class}"
    value     = "worker"
  }
  group "survivor" {
    # Without this, the first kill could hit a deployment in progress.
    update { max_parallel = 0 }
    task "sleep" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["86400"]
      }
    }
  }
}
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeats {
    Default,
    /// Detects a dead node about as fast as Trellis does.
    Tuned,
}

impl Heartbeats {
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "defaults",
            Self::Tuned => "tuned",
        }
    }

    fn server_settings(self) -> &'static str {
        match self {
            Self::Default => "",
            Self::Tuned => "min_heartbeat_ttl = \"500ms\"\n  heartbeat_grace = \"500ms\"",
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Client {
    status: String,
    version: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Allocation {
    node_name: String,
    client_status: String,
    desired_status: String,
}

/// It ends with its lab.
pub(super) struct Nomad<'a> {
    lab: &'a Namespaces,
    /// As the nodes see it.
    program: String,
    heartbeats: Heartbeats,
}

impl<'a> Nomad<'a> {
    pub fn start(lab: &'a Namespaces, program: &Path, heartbeats: Heartbeats) -> Result<Self> {
        let program = lab.add_program(program)?.display().to_string();
        let nomad = Self { lab, program, heartbeats };
        lab.topology().nodes.iter().try_for_each(|node| nomad.start_node(node))?;
        nomad.wait_until_stable()?;
        Ok(nomad)
    }

    pub(crate) fn start_node(&self, node: &Node) -> Result<()> {
        self.lab.start(&node.name)?;
        let config = self.write(node, "agent.hcl", &configuration(self.lab.topology(), node, self.heartbeats))?;
        let argv = vec![self.program.clone(), "agent".to_owned(), format!("-config={config}")];
        self.lab
            .start_daemon(&node.name, DaemonSpec { name: DAEMON.to_owned(), argv, env: BTreeMap::new(), user: None })
    }

    /// With short timeouts, a new client can be marked down again before its first heartbeat.
    pub(crate) fn wait_until_stable(&self) -> Result<()> {
        let (mut since, nodes) = (Instant::now(), self.lab.topology().nodes.len());
        wait::until("Nomad's clients stay ready", LIMIT, || {
            // Rarely, so that the requests do not add to the idle memory.
            std::thread::sleep(Duration::from_secs(1));
            let clients = self.list::<Client>("/v1/nodes").unwrap_or_default();
            let ready = clients.iter().filter(|client| client.status == "ready").count();
            if ready < nodes {
                since = Instant::now();
            }
            if since.elapsed() >= memory::SETTLE {
                return Ok(());
            }
            let log = fs::read_to_string(self.lab.log(&self.server().name, DAEMON)).unwrap_or_default();
            Err(format!("{ready} of {nodes} are ready; a server logged {:?}", log.lines().last().unwrap_or_default()))
        })
    }

    pub fn version(&self) -> Result<String> {
        Ok(self.list::<Client>("/v1/nodes")?.pop().map(|client| client.version).unwrap_or_default())
    }

    /// The PSS of its processes on all nodes, in megabytes.
    pub fn memory(&self) -> Result<f64> {
        let is_nomad = |pid: &i32| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|command| command.starts_with(self.program.as_bytes()))
        };
        let mut processes = BTreeSet::new();
        for node in &self.lab.topology().nodes {
            processes.extend(cgroup::processes(&self.lab.cgroups_of(&node.name)?));
        }
        Ok(processes.into_iter().filter(is_nomad).filter_map(memory::pss_of).sum())
    }

    pub(crate) fn submit_job(&self) -> Result<()> {
        let server = self.server();
        let (file, address) =
            (self.write(server, "job.hcl", JOB)?, format!("-address=http://{}:{HTTP_PORT}", server.address));
        let output =
            self.lab.run(&server.name, &[&self.program, "job", "run", "-detach", &address, &file], &BTreeMap::new())?;
        match output.code {
            0 => Ok(()),
            code => Err(Error::command("nomad job run", format!("exit code {code}"), output.stderr)),
        }
    }

    /// Returns the node that runs the job's task.
    pub(crate) fn wait_for_task(&self, not_on: Option<&str>) -> Result<String> {
        wait::until("Nomad's task runs", LIMIT, || {
            let all = self.list::<Allocation>("/v1/job/survivor/allocations").map_err(|error| error.to_string())?;
            let running = all.iter().filter(|a| a.client_status == "running" && a.desired_status == "run");
            let node = running.map(|a| a.node_name.as_str()).find(|node| Some(*node) != not_on);
            node.map(str::to_owned).ok_or_else(|| format!("{all:?}"))
        })
    }

    fn server(&self) -> &Node {
        &self.lab.topology().nodes[0]
    }

    fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let server = self.server();
        let response = self.lab.http_get(&server.name, (server.address, HTTP_PORT).into(), path, REQUEST_LIMIT)?;
        serde_json::from_str(&response.body).map_err(|error| {
            Error::format(format!("Nomad's response to {path}, with status {}", response.status), error)
        })
    }

    /// Returns the file's path on the node.
    fn write(&self, node: &Node, name: &str, text: &str) -> Result<String> {
        let path = self.lab.layout().node(&node.name).path("etc").join(name);
        fs::write(&path, text).map_err(Error::io(path.display().to_string()))?;
        Ok(format!("/etc/trellis/{name}"))
    }
}

/// The list of fingerprinters leaves out those that contact cloud metadata services, Consul and Vault.
fn configuration(topology: &Topology, node: &Node, heartbeats: Heartbeats) -> String {
    let is_server = |node: &Node| node.roles.contains(&Role::ControlPlane);
    let servers: Vec<_> = topology.nodes.iter().filter(|n| is_server(n)).map(|n| n.address.to_string()).collect();
    format!(
        r#"
name = "{name}"
bind_addr = "{address}"
data_dir = "/var/lib/trellis/nomad"
disable_update_check = true
consul {{
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
server {{
  enabled = {server}
  bootstrap_expect = {expected}
  server_join {{
    retry_join = {others:?}
    retry_interval = "1s"
  }}
  {settings}
}}
client {{
  enabled = true
  servers = {servers:?}
  node_class = "{class}"
  network_interface = "{interface}"
  cpu_total_compute = 2000
  options {{
    "fingerprint.allowlist" = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
    "driver.allowlist" = "raw_exec"
  }}
}}
plugin "raw_exec" {{
  config {{ enabled = true }}
}}
"#,
        name = node.name,
        address = node.address,
        server = is_server(node),
        expected = if is_server(node) { servers.len() } else { 0 },
        others = servers.iter().filter(|address| **address != node.address.to_string()).collect::<Vec<_>>(),
        settings = heartbeats.server_settings(),
        class = if is_server(node) { "server" } else { "worker" },
        interface = crate::fault::underlay::NODE_INTERFACE,
    )
}
