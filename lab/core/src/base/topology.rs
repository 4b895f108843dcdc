//! What a lab consists of: nodes, their roles and addresses. One topology serves every backend.
//!
//! ```toml
//! name = "edge"
//! subnet = "172.30.0.0/24"
//! [[nodes]]
//! name = "n1"
//! roles = ["control-plane", "worker"]
//! labels = { zone = "a" }
//! ```
//! Without `nodes`, `control_planes` and `workers` count them. The same file may be YAML. `memory`, `cpus` and
//! `box` apply to all nodes or to one. Only the Vagrantfile uses `box` and `provider`.

mod build;
mod change;
mod file;
mod lines;
pub(crate) mod mount;
pub(crate) mod networks;
mod storage;

use std::{collections::BTreeMap, net::Ipv4Addr, path::Path};

use ipnetwork::{Ipv4Network, Ipv6Network};
use serde::{Deserialize, Serialize};
use trellis_model::message::shorten;
use trellis_proto::node_config::Role;

pub(crate) use self::storage::add_classes;
pub use self::{
    change::NewNode,
    file::{InvalidMemory, parse_memory},
    mount::Mount,
    networks::{Routing, machine_ipv6},
    storage::{InvalidStorage, NETWORK_DISK_CLASS, Storage},
};
use self::{file::File, lines::Lines};
pub use crate::base::error::MountError;
use crate::{Error, Result};

/// The most test devices that a node can have.
pub const MAX_DEVICES: usize = 64;
/// The address of node n1 is this far into the subnet; below it there is room for routers.
const FIRST_HOST: u32 = 11;
/// Bound of what one machine can carry; also what /24 has room for.
const MAX_NODES: usize = 200;

/// A checked topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// The lab's name.
    pub name: String,
    /// The underlay.
    pub subnet: Ipv4Network,
    /// Whether a router is between the nodes.
    #[serde(default)]
    pub routing: Routing,
    /// In a lab with nodes behind NAT, the node that routes between them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<String>,
    /// Where Pods get their addresses from; the cluster's own default when absent.
    pub pod_cidr: Option<Ipv4Network>,
    /// Pods and Services also have IPv6 addresses, and so do the machines: see [`Topology::ipv6_address`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dual_stack: bool,
    /// How long certificates live, as `trellis cluster init` takes it; its default when absent.
    #[serde(default)]
    pub certificate_lifetime: Option<String>,
    /// Registries that nodes speak plain HTTP to.
    #[serde(default)]
    pub insecure_registries: Vec<String>,
    /// For nodes that are added without limits of their own.
    #[serde(default)]
    pub default_limits: Limits,
    /// Folders of the host that every node has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// What new claims get.
    #[serde(default, skip_serializing_if = "Storage::is_local")]
    pub storage: Storage,
    /// Further StorageClasses that give the same, for manifests that name one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub storage_classes: Vec<String>,
    /// At least one of them carries the control plane; in a new lab, the first does.
    pub nodes: Vec<Node>,
}

/// One machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its host name and Node name.
    pub name: String,
    /// What runs on it.
    pub roles: Vec<Role>,
    /// Its underlay address.
    pub address: Ipv4Addr,
    /// Labels of its Node.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// How much of this machine it may use.
    #[serde(default)]
    pub limits: Limits,
    /// It accepts no connection from outside, and reaches the cluster over WireGuard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nat: bool,
    /// The number of its [test devices](crate::node::devices).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub devices: usize,
    /// See [`Topology::port`]. Absent until a node is added or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port: Option<usize>,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// The size of a node. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Whole CPUs.
    pub cpus: Option<u32>,
    /// Memory for the daemons and the Pods together.
    pub memory_mib: Option<u32>,
}

impl Limits {
    fn or(self, defaults: Self) -> Self {
        Self { cpus: self.cpus.or(defaults.cpus), memory_mib: self.memory_mib.or(defaults.memory_mib) }
    }
}

impl Node {
    /// A machine that the lab has not created.
    pub(crate) fn existing(name: String, roles: Vec<Role>, address: Ipv4Addr) -> Self {
        let (labels, limits) = Default::default();
        Self { name, roles, address, labels, limits, nat: false, devices: 0, port: None }
    }

    /// Does it carry a member of the control plane?
    #[must_use]
    pub fn is_control_plane(&self) -> bool {
        self.roles.contains(&Role::ControlPlane)
    }

    pub(crate) fn is_worker(&self) -> bool {
        self.roles.contains(&Role::Worker)
    }
}

/// What the command line says beside the file.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `--name`
    pub name: Option<String>,
    /// `--control-planes`
    pub control_planes: Option<usize>,
    /// `--workers`
    pub workers: Option<usize>,
    /// The underlay, where the file names none.
    pub subnet: Option<String>,
    /// `--subnets`
    pub subnets: Option<u8>,
    /// `--host-prefix`
    pub host_prefix: bool,
    /// `--dual-stack`
    pub dual_stack: bool,
    /// Members of the control plane, where neither `control_planes` nor the file says; 3 when absent.
    pub usual_control_planes: Option<usize>,
    /// Workers, where neither `workers` nor the file says; 2 when absent.
    pub usual_workers: Option<usize>,
    /// `--mount`, in addition to the file's.
    pub mounts: Vec<Mount>,
    /// `--storage`
    pub storage: Option<Storage>,
    /// `--class`, in addition to the file's.
    pub storage_classes: Vec<String>,
    /// Decides how much is checked.
    pub purpose: Purpose,
}

/// Why a topology is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// To name machines that may exist. They must stay removable when a shared folder is gone.
    #[default]
    Describe,
    /// The shared folders must exist.
    CreateNodes,
    /// In addition, the subnet must be outside the Pod and Service ranges.
    CreateCluster,
}

impl Topology {
    /// `control_planes` + `workers` nodes n1, n2, … in 172.30.0.0/24; control-plane nodes run
    /// Pods too.
    pub fn simple(name: &str, control_planes: usize, workers: usize) -> Result<Self> {
        let (name, control_planes, workers) = (Some(name.to_owned()), Some(control_planes), Some(workers));
        Self::load(None, &Options { name, control_planes, workers, ..Options::default() })
    }

    /// Reads `-f` (TOML when it ends in .toml, YAML otherwise), overridden by the options.
    pub fn load(path: Option<&Path>, options: &Options) -> Result<Self> {
        let Some(path) = path else { return Ok(build::build(File::default(), Path::new(""), options)?) };
        let shown = path.display().to_string();
        let text = crate::base::text_file::read(path)?;
        Self::parse(&text, path.extension().is_some_and(|e| e.eq_ignore_ascii_case("toml")), &shown, options)
    }

    fn parse(text: &str, is_toml: bool, path: &str, options: &Options) -> Result<Self> {
        let error_at = |line: Option<u64>, why: String| {
            let what = line.map_or_else(|| path.to_owned(), |line| format!("{path}:{line}"));
            Error::Format { what, why: shorten(why) }
        };
        let value = if is_toml {
            crate::base::toml_file::decode(text, path)?
        } else {
            let reader = trellis_model::yaml::Reader::default().text_keys(&["name", "labels", "box"]);
            let document = reader.document(text).map_err(|error| error_at(None, error.to_string()))?;
            if let Some(duplicate) = document.duplicates.first() {
                let line = duplicate.position.map(|(line, _)| line);
                return Err(error_at(line, format!("duplicate key {:?}", duplicate.key)));
            }
            document.value
        };
        let directory = Path::new(path).parent().unwrap_or(Path::new(""));
        File::decode(value).and_then(|file| build::build(file, directory, options)).map_err(|invalid| {
            let lines = if is_toml { Lines::of_toml(text) } else { Lines::of_yaml(text) };
            match lines.find(&invalid.field) {
                Some(line) => error_at(Some(line), invalid.to_string()),
                None => invalid.into(),
            }
        })
    }

    /// The node of that name.
    pub fn node(&self, name: &str) -> Result<&Node> {
        self.nodes.iter().find(|n| n.name == name).ok_or_else(|| Error::NoNode {
            lab: self.name.clone(),
            node: name.to_owned(),
            known: self.nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>().join(", "),
        })
    }

    /// The named nodes, each once, in the topology's order. An unknown name is an error.
    pub fn select(&self, names: &[String]) -> Result<Vec<&Node>> {
        names.iter().try_for_each(|name| self.node(name).map(drop))?;
        Ok(self.nodes.iter().filter(|node| names.contains(&node.name)).collect())
    }

    /// The number of its port on the underlay, by which network faults name it. Unlike [`Topology::index`], it stays
    /// the same when another node is removed.
    pub fn port(&self, name: &str) -> Result<usize> {
        self.node(name)?.port.map_or_else(|| self.index(name), Ok)
    }

    /// Its place in the list.
    pub fn index(&self, name: &str) -> Result<usize> {
        self.node(name)?;
        Ok(self.nodes.iter().position(|n| n.name == name).unwrap_or_default())
    }

    /// The IPv6 address of the node or outside client that has this IPv4 address. A router and the tunnels between
    /// sites carry only IPv4, so the machines of such a lab have none.
    #[must_use]
    pub fn ipv6_address(&self, address: Ipv4Addr) -> Option<Ipv6Network> {
        if !self.dual_stack || self.routing.is_routed() || self.hub.is_some() {
            return None;
        }
        Ipv6Network::new(machine_ipv6(address), networks::EMBEDDING_PREFIX + self.subnet.prefix()).ok()
    }

    /// Whether it asks for other storage than that of a new cluster.
    #[must_use]
    pub fn has_custom_storage(&self) -> bool {
        self.storage != Storage::Local || !self.storage_classes.is_empty()
    }

    /// The nodes that carry the control plane.
    pub fn control_planes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|n| n.is_control_plane())
    }
}

/// Names become host names, folder names and cgroup names.
fn check_name(what: &str, name: &str) -> Result<()> {
    let fine = !name.is_empty()
        && name.len() <= 40
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-');
    if fine {
        return Ok(());
    }
    Err(Error::Topology(format!("{what} {name:?} must be 1 to 40 lowercase letters, digits or inner dashes")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn defaults_are_three_and_two() {
        let t = Topology::load(None, &Options::default()).unwrap();
        assert_eq!(t.nodes.len(), 5);
        assert_eq!(t.control_planes().count(), 3);
        assert_eq!(t.nodes[0].address, Ipv4Addr::new(172, 30, 0, 11));
        assert_eq!(t.name, "lab");
    }

    #[test]
    fn only_a_dual_stack_lab_stores_the_field_and_gives_machines_ipv6() {
        let parse = |text: &str| Topology::parse(text, false, "t", &Options::default()).unwrap();
        let address = |text: &str| parse(text).ipv6_address(Ipv4Addr::new(172, 30, 0, 11)).map(|own| own.to_string());
        assert_eq!(address("dual_stack: true").as_deref(), Some("fd00:1ab::ac1e:b/120"));
        assert_eq!(address("{dual_stack: true, subnets: 2}"), None);
        assert_eq!(address("workers: 1"), None);
        assert!(!serde_json::to_string(&parse("dual_stack: false")).unwrap().contains("dual_stack"));
        let stored = serde_json::to_string(&parse("dual_stack: true")).unwrap();
        assert!(serde_json::from_str::<Topology>(&stored).unwrap().dual_stack);
    }

    #[test]
    fn the_extension_is_case_insensitive() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("t.TOML");
        std::fs::write(&path, "name='edge'\n").unwrap();
        assert_eq!(Topology::load(Some(&path), &Options::default()).unwrap().name, "edge");
    }

    #[test]
    fn toml_and_yaml_mean_the_same() {
        let toml =
            "name='edge'\n[[nodes]]\nname='a'\nroles=['control-plane']\n[[nodes]]\nname='b'\nlabels={zone='x'}\n";
        let yaml = "name: edge\nnodes:\n- name: a\n  roles: [control-plane]\n- name: b\n  labels: {zone: x}\n";
        let options = Options::default();
        let a = Topology::parse(toml, true, "t", &options).unwrap();
        assert_eq!(a, Topology::parse(yaml, false, "t", &options).unwrap());
        assert_eq!(a.nodes[1].roles, vec![Role::Worker]);
        assert_eq!(a.nodes[1].labels["zone"], "x");
    }

    #[test]
    fn a_nodes_limits_override_the_files_and_vm_fields_are_accepted() {
        let plain = "nodes:\n- name: a\n  roles: [control-plane]\n";
        let vms = format!(
            "memory: 768\ncpus: 2\nbox: debian/bookworm64\nprovider: libvirt\n{plain}  memory: 640\n  box: b\n- name: b\n"
        );
        let parse = |text: &str| Topology::parse(text, false, "t", &Options::default()).unwrap();
        let limits =
            |text: &str| parse(text).nodes.iter().map(|n| (n.limits.cpus, n.limits.memory_mib)).collect::<Vec<_>>();
        assert_eq!(limits(&vms), [(Some(2), Some(640)), (Some(2), Some(768))]);
        assert_eq!(limits(plain), [(None, None)]);
    }

    #[test]
    fn memory_is_in_mib_or_has_a_unit() {
        for (text, mib) in [("512", 512), ("'512'", 512), ("2Gi", 2048), ("1.5Gi", 1536), ("1G", 954)] {
            let topology = Topology::parse(&format!("memory: {text}"), false, "t", &Options::default()).unwrap();
            assert_eq!(topology.nodes[0].limits.memory_mib, Some(mib), "{text}");
        }
        for text in ["", "0", "-1Gi", "512m", "2GB", "1.5", "4096Ti"] {
            assert!(parse_memory(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_error_names_its_line_and_field() {
        let toml = [
            ("\ncontrol_planes = 2", "2: control_planes: 2 control-plane nodes"),
            ("name = 'A'", "1: name: lab name \"A\""),
            ("[[nodes]]\nname='a'", "1: nodes: 0 control-plane nodes"),
            ("nodez = 3", "1: nodez: unknown field"),
            ("memory = '1 GB'", "1: memory: expected"),
            ("cpus = 0", "1: cpus: must be"),
            ("box = ''", "1: box: name a box"),
            ("provider = 'xen'", "1: provider: \"xen\" must be one of libvirt, virtualbox"),
            ("[[nodes]]\nname='a'\nroles=['control-plane']\nmemory=0", "4: nodes[0].memory: expected"),
            ("subnet='10.0.0.0/30'", "1: subnet: 10.0.0.0/30 has no address"),
            ("[[nodes]]\nname='a'\nroles=['control-plane']\n[[nodes]]\nname='a'", "5: nodes[1].name: two nodes"),
        ];
        let yaml = [
            ("# big\n---\nworkers: 4000000000", "3: workers: 4000000003 nodes; the limit is 200"),
            ("workers: -1", "1: workers: expected a count"),
            ("cpus: 1\ncpus: 2", "2: duplicate key \"cpus\""),
            ("subnets: 3", "1: subnets: 3 subnets"),
            ("certificate_lifetime: soon", "1: certificate_lifetime: "),
            ("subnet: 10.244.7.0/24", "1: subnet: the nodes' subnet 10.244.7.0/24 overlaps the Pod range"),
            ("subnet: 10.64.0.0/10", "1: subnet: 10.64.0.0/10 overlaps the Service range"),
            ("\npod_cidr: 172.16.0.0/12", "2: pod_cidr: the nodes' subnet"),
            ("nodes:\n- name: a\n  roles:\n  - worker\n  - master", "5: nodes[0].roles[1]: unknown variant"),
            ("nodes:\n- {name: a, roles: [control-plane]}\n- cpus: 1", "3: nodes[1].name: "),
            ("nodes:\n- name: a\n  devices: 65", "3: nodes[0].devices: a node can have at most 64"),
            ("nodes:\n- {name: a, roles: [control-plane], devices: 1}", "2: nodes[0].devices: only a worker"),
            ("nodes:\n- name: a\n  labels:\n    a.b/c: d e", "4: nodes[0].labels.a.b/c: "),
            ("mounts: [!, x]", "1: mounts[0]: expected HOST:NODE"),
            ("mounts:\n- src:/a\n- src:/a/b", "3: mounts[1]: the mounts at"),
            ("mounts: ['src:/a/../run']", "1: mounts[0]: the path on the nodes"),
            ("mounts: ['src:/var/lib']", "1: mounts[0]: \"/var/lib\" overlaps /var/lib/trellis"),
            ("mounts: ['src://etc/./trellis/pki']", "1: mounts[0]: \"/etc/trellis/pki\" overlaps"),
            ("mounts: ['absent:/a']", "1: mounts[0]: cannot share \"absent\""),
            ("mounts: ['/:/a']", "1: mounts[0]: cannot share \"/\": it overlaps"),
        ];
        let options = Options { purpose: Purpose::CreateCluster, ..Options::default() };
        for (is_toml, cases) in [(true, &toml[..]), (false, &yaml[..])] {
            for (text, expected) in cases {
                let text = text.replace("src:", concat!(env!("CARGO_MANIFEST_DIR"), "/src:"));
                let error = Topology::parse(&text, is_toml, "t", &options).unwrap_err().to_string();
                assert!(error.starts_with(&format!("t:{expected}")), "{text}: {error}");
            }
        }
        let flag = Options { workers: Some(usize::MAX), ..options };
        let error = Topology::parse("workers: 1", false, "t", &flag).unwrap_err().to_string();
        assert!(error.starts_with("topology: --workers: "), "{error}");
    }

    #[test]
    fn an_error_quotes_a_bounded_part_of_the_file() {
        for (is_toml, text, cause) in [
            (true, "name = 'LONG'", "1 to 40"),
            (true, "name = 'LONG", "string"),
            (true, "'LONG' = 1", "expected one of"),
            (false, "workers: [&a LONG, *a]", "expected a count"),
            (false, "? LONG\n: 1\n? LONG\n: 2", "duplicate key"),
        ] {
            let long = text.replace("LONG", &"a.".repeat(10_000));
            let error = Topology::parse(&long, is_toml, "t", &Options::default()).unwrap_err().to_string();
            assert!(error.len() < 2100 && error.starts_with("t:") && error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn a_files_mounts_start_at_its_directory() {
        let topology = Topology::parse("mounts: ['src:/src/:ro']", false, "/app/lab.yaml", &Options::default());
        assert_eq!(topology.unwrap().mounts[0].to_string(), "/app/src:/src:ro");
    }
}
