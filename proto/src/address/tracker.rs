//! Writes the machine's new address into `node.json` when the old one has disappeared.
//!
//! Only an address of the interface that had the old one is taken. Another interface may merely have come up earlier
//! than the cluster's, and may lead nowhere. For the same reason, an original address that returns is used again.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{DISCARD_PORT, POLL_PERIOD, is_assigned, own_entry, set_own, source_for};
use crate::file::{self, FileError};
use crate::node_config::NodeConfig;

const FILE: &str = "interface.json";
const VERSION: u32 = 1;
/// The control plane may use neither netlink nor `/proc/net`.
const ROUTES: &str = "/proc/self/net/route";

/// Where the advertised address was last seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Binding {
    version: u32,
    address: Ipv4Addr,
    interface: String,
    /// The address that was configured, if this one was chosen automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    original: Option<Ipv4Addr>,
}

/// A network that is directly attached to an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Subnet {
    interface: String,
    network: Ipv4Addr,
    mask: Ipv4Addr,
}

impl Subnet {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = |index: usize| {
            let number = u32::from_str_radix(fields.get(index)?, 16).ok()?;
            Some(Ipv4Addr::from(number.to_ne_bytes()))
        };
        let (network, gateway, mask) = (address(1)?, address(2)?, address(7)?);
        let is_attached = gateway.is_unspecified() && !mask.is_unspecified() && mask != Ipv4Addr::BROADCAST;
        is_attached.then(|| Self { interface: fields[0].to_owned(), network, mask })
    }

    fn contains(&self, ip: Ipv4Addr) -> bool {
        ip & self.mask == self.network
    }
}

/// What the kernel says about this machine's addresses.
trait Host {
    fn is_assigned(&self, ip: Ipv4Addr) -> bool;
    fn subnets(&self) -> Vec<Subnet>;
    fn source_in(&self, subnet: &Subnet) -> Option<Ipv4Addr>;

    fn interface_of(&self, ip: Ipv4Addr) -> Option<String> {
        let containing = self.subnets().into_iter().filter(|subnet| subnet.contains(ip));
        Some(containing.max_by_key(|subnet| subnet.mask)?.interface)
    }

    /// A link-local address only means that DHCP has not answered yet.
    fn address_of(&self, interface: &str) -> Option<Ipv4Addr> {
        let subnets = self.subnets();
        let mut attached = subnets.iter().filter(|subnet| subnet.interface == interface);
        attached.find_map(|subnet| self.source_in(subnet).filter(|ip| subnet.contains(*ip) && !ip.is_link_local()))
    }
}

struct Kernel;

impl Host for Kernel {
    fn is_assigned(&self, ip: Ipv4Addr) -> bool {
        is_assigned(ip.into())
    }

    fn subnets(&self) -> Vec<Subnet> {
        let table = std::fs::read_to_string(ROUTES).unwrap_or_default();
        table.lines().filter_map(Subnet::parse).collect()
    }

    fn source_in(&self, subnet: &Subnet) -> Option<Ipv4Addr> {
        // One of two hosts may be the lost address that netd keeps local, which is its own source.
        let hosts = [1, 2].map(|host| Ipv4Addr::from_bits(subnet.network.to_bits() | host));
        let mut sources = hosts.into_iter().filter_map(|host| source_for((host, DISCARD_PORT)));
        match sources.find(|source| is_assigned(*source))? {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Stay,
    /// The address is there, on an interface that was not known yet.
    Record(Binding),
    Move(Binding),
    /// The address is gone, and there is no safe replacement.
    Missing,
}

fn plan(address: Ipv4Addr, known: Option<&Binding>, host: &impl Host) -> Step {
    let is_present = host.is_assigned(address);
    let Some(known) = known.filter(|known| known.address == address) else {
        if !is_present {
            return Step::Missing;
        }
        let binding = |interface| Binding { version: VERSION, address, interface, original: None };
        return host.interface_of(address).map(binding).map_or(Step::Stay, Step::Record);
    };
    if let Some(original) = known.original
        && host.is_assigned(original)
        && host.interface_of(original).as_ref() == Some(&known.interface)
    {
        return Step::Move(Binding { address: original, original: None, ..known.clone() });
    }
    if is_present {
        return Step::Stay;
    }
    match host.address_of(&known.interface) {
        Some(new) if new != address => {
            Step::Move(Binding { address: new, original: known.original.or(Some(address)), ..known.clone() })
        }
        _ => Step::Missing,
    }
}

struct Tracker {
    config_dir: PathBuf,
    path: PathBuf,
    binding: Option<Binding>,
    /// A move is made when two rounds in a row ask for it.
    last_step: Step,
    reported_missing: bool,
}

impl Tracker {
    fn new(config_dir: &Path, data_dir: &Path, host: &impl Host) -> Self {
        let path = data_dir.join(FILE);
        let mut binding: Option<Binding> = file::read(&path, VERSION).ok().flatten();
        // The interface may have been renamed, or put into a bridge.
        binding.take_if(|known| {
            host.is_assigned(known.address) && host.interface_of(known.address).is_some_and(|i| i != known.interface)
        });
        Self { config_dir: config_dir.to_owned(), path, binding, last_step: Step::Stay, reported_missing: false }
    }

    fn round(&mut self, host: &impl Host) -> Result<(), FileError> {
        let mut config = NodeConfig::load(&self.config_dir)?;
        let IpAddr::V4(address) = config.advertise_address else { return Ok(()) };
        if self.is_half_edited(&config) {
            set_own(&mut config, address.into());
            config.store(&self.config_dir)?;
        }
        let step = plan(address, self.binding.as_ref(), host);
        match &step {
            Step::Stay => self.reported_missing = false,
            Step::Record(binding) => self.record(binding)?,
            Step::Move(binding) if step == self.last_step => {
                set_own(&mut config, binding.address.into());
                config.store(&self.config_dir)?;
                let (to, interface) = (binding.address, &binding.interface);
                tracing::warn!(from = %address, %to, interface, "wrote the interface's new address into node.json");
                self.record(binding)?;
            }
            Step::Missing if step == self.last_step && !self.reported_missing => {
                self.reported_missing = true;
                tracing::warn!(
                    %address,
                    "no interface has this node's address; if it has changed for good, run `sudo trellis node \
                     set-address`"
                );
            }
            Step::Move(_) | Step::Missing => {}
        }
        self.last_step = step;
        Ok(())
    }

    /// Whether somebody changed `advertise_address`, and left the old address in the list of members.
    fn is_half_edited(&self, config: &NodeConfig) -> bool {
        let listed = own_entry(config).and_then(|own| own.peer_address.parse::<SocketAddr>().ok());
        let old = self.binding.as_ref().map(|binding| IpAddr::from(binding.address));
        listed.is_some_and(|listed| Some(listed.ip()) == old && listed.ip() != config.advertise_address)
    }

    fn record(&mut self, binding: &Binding) -> Result<(), FileError> {
        file::write_compact(&self.path, binding)?;
        self.binding = Some(binding.clone());
        Ok(())
    }
}

/// Keeps the address in `node.json` current, for ever. Only the daemon that writes that file runs it: the control plane
/// on a member, otherwise the node agent.
pub async fn track(config_dir: PathBuf, data_dir: PathBuf) {
    let mut tracker = Tracker::new(&config_dir, &data_dir, &Kernel);
    let mut was_failing = false;
    loop {
        let result = tracker.round(&Kernel);
        if let Err(error) = &result
            && !was_failing
        {
            tracing::warn!(%error, "cannot follow changes of this machine's address; will retry");
        }
        was_failing = result.is_err();
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Interfaces and their addresses, each in a /24.
    struct Fake(&'static [(&'static str, &'static str)]);

    impl Fake {
        fn all(&self) -> impl Iterator<Item = (Subnet, Ipv4Addr)> {
            self.0.iter().map(|(interface, address)| {
                let (ip, mask) = (address.parse::<Ipv4Addr>().unwrap(), Ipv4Addr::new(255, 255, 255, 0));
                (Subnet { interface: (*interface).to_owned(), network: ip & mask, mask }, ip)
            })
        }
    }

    impl Host for Fake {
        fn is_assigned(&self, ip: Ipv4Addr) -> bool {
            self.all().any(|(_, own)| own == ip)
        }

        fn subnets(&self) -> Vec<Subnet> {
            self.all().map(|(subnet, _)| subnet).collect()
        }

        fn source_in(&self, subnet: &Subnet) -> Option<Ipv4Addr> {
            self.all().find(|(own, _)| own == subnet).map(|(_, ip)| ip)
        }
    }

    fn member_at_10_0_0_1() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let config = r#"{"version": 1, "node_name": "n1", "cluster_name": "c", "advertise_address": "10.0.0.1",
            "members": [{"id": 1, "name": "n1", "api_address": "10.0.0.1:6443", "peer_address": "10.0.0.1:2380"}],
            "roles": ["control-plane"]}"#;
        std::fs::write(NodeConfig::path(dir.path()), config).unwrap();
        dir
    }

    /// Starts a daemon on such a machine, and returns the member's API address after some rounds.
    fn after(dir: &Path, rounds: usize, host: &Fake) -> String {
        let mut tracker = Tracker::new(dir, dir, host);
        (0..rounds).for_each(|_| tracker.round(host).unwrap());
        NodeConfig::load(dir).unwrap().members.remove(0).api_address
    }

    #[test]
    fn only_a_lasting_address_of_the_same_interface_replaces_the_old_one() {
        let dir = member_at_10_0_0_1();
        let after = |rounds, host| after(dir.path(), rounds, &Fake(host));
        assert_eq!(after(3, &[("eth1", "10.1.0.7")]), "10.0.0.1:6443", "the interface is not known yet");
        assert_eq!(after(3, &[("eth0", "10.0.2.15"), ("eth1", "10.0.0.1")]), "10.0.0.1:6443");
        assert_eq!(after(3, &[("eth0", "10.0.2.15")]), "10.0.0.1:6443", "eth1 comes up late");
        assert_eq!(after(3, &[("eth1", "169.254.0.3")]), "10.0.0.1:6443", "DHCP has not answered");
        assert_eq!(after(1, &[("eth1", "10.1.0.7")]), "10.0.0.1:6443", "seen once");
        assert_eq!(after(2, &[("eth0", "10.0.2.15"), ("eth1", "10.1.0.7")]), "10.1.0.7:6443");
        assert_eq!(after(2, &[("eth1", "10.2.0.7")]), "10.2.0.7:6443");
        assert_eq!(after(3, &[("eth1", "10.2.0.7"), ("br0", "10.0.0.1")]), "10.2.0.7:6443");
        assert_eq!(after(2, &[("eth1", "10.2.0.7"), ("eth1", "10.0.0.1")]), "10.0.0.1:6443", "the original is back");
    }

    #[test]
    fn an_edited_advertise_address_also_moves_the_member() {
        let dir = member_at_10_0_0_1();
        let host = Fake(&[("eth0", "10.0.0.1"), ("eth1", "10.1.0.1")]);
        after(dir.path(), 1, &host);
        let config = NodeConfig::load(dir.path()).unwrap();
        NodeConfig { advertise_address: "10.1.0.1".parse().unwrap(), ..config }.store(dir.path()).unwrap();
        assert_eq!(after(dir.path(), 3, &host), "10.1.0.1:6443");
    }

    #[test]
    fn only_attached_networks_are_read_from_the_routing_table() {
        let line = |network: [u8; 4], gateway: [u8; 4], mask: [u8; 4]| {
            let [network, gateway, mask] = [network, gateway, mask].map(u32::from_ne_bytes);
            Subnet::parse(&format!("eth0\t{network:08X}\t{gateway:08X}\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0"))
        };
        let attached = line([10, 0, 0, 0], [0; 4], [255, 255, 255, 0]).unwrap();
        assert!(attached.contains(Ipv4Addr::new(10, 0, 0, 9)) && !attached.contains(Ipv4Addr::new(10, 0, 1, 9)));
        assert_eq!(line([10, 244, 1, 0], [10, 0, 0, 2], [255, 255, 255, 0]), None);
        assert_eq!(line([0; 4], [0; 4], [0; 4]), None);
        assert_eq!(line([10, 244, 0, 2], [0; 4], [255; 4]), None);
        assert_eq!(Subnet::parse("Iface\tDestination\tGateway"), None);
    }
}
