//! What a lab needs from the host's kernel, and which faults do not work without it.
//!
//! Each feature is tried in a temporary network namespace. That loads its modules, and also works on kernels that do
//! not publish their configuration.

use std::{
    collections::BTreeSet,
    fs::File,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Mutex,
    time::Duration,
};

use rustix::{io::Errno, mount::FsOpenFlags};

use super::{
    filter,
    ip::IpVersion,
    netem,
    nft::{Chain, Family, Hook, Rule, Table},
    shaper::{Packets, Port, Protocol, Shape, Shaper},
    state::{self, WHOLE},
};
use crate::{
    Error, Result,
    base::{cgroup, concurrency::lock, netlink, netns},
};

const NAMESPACES: [&str; 6] = ["net", "mnt", "pid", "uts", "ipc", "cgroup"];
const PROBE_DELAY: Duration = Duration::from_millis(1);

/// A part of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Feature {
    /// All kinds of namespaces that a node has.
    Namespaces,
    /// For the nodes' root file systems and for containers.
    Overlay,
    /// Bridges and veth pairs, of which the nodes' network is made.
    Links,
    /// nftables with connection tracking and NAT, for Services.
    Nat,
    /// nftables for bridges, which drops packets between nodes.
    BridgeFilter,
    /// netem, or [`Feature::Shaping`] in its place.
    Delay,
    /// Diverting packets through a tap device.
    Shaping,
    /// nftables' `reject` statement.
    Reject,
    /// The cgroup freezer.
    Freezer,
    /// IPv6 with NAT, for a dual-stack lab.
    Ipv6,
}

/// Without these, only some faults are unavailable.
const OPTIONAL: [Feature; 5] =
    [Feature::BridgeFilter, Feature::Delay, Feature::Shaping, Feature::Reject, Feature::Freezer];

impl Feature {
    /// Fails with the cause and the remedy if the kernel lacks it. A success is remembered, so that a chaos test's
    /// faults start on time.
    pub fn require(self) -> Result<()> {
        static PRESENT: Mutex<BTreeSet<Feature>> = Mutex::new(BTreeSet::new());
        if !lock(&PRESENT).contains(&self) {
            self.probe().map_err(|cause| self.missing(cause))?;
            lock(&PRESENT).insert(self);
        }
        Ok(())
    }

    fn missing(self, cause: Error) -> Error {
        let cause = match cause {
            Error::Lacking { what, .. } => what,
            other => other.to_string(),
        };
        let (name, needed_by, remedy) = match self {
            Self::Namespaces => (
                "namespaces",
                "the lab",
                "network, mount, PID, UTS, IPC and cgroup namespaces, and --privileged in a container",
            ),
            Self::Overlay => ("overlayfs", "the lab", "a kernel with CONFIG_OVERLAY_FS"),
            Self::Links => ("bridges or veth pairs", "the lab", "a kernel with CONFIG_BRIDGE and CONFIG_VETH"),
            Self::Nat => (
                "nftables with NAT",
                "the lab",
                "a kernel with CONFIG_NF_TABLES, CONFIG_NFT_CT, CONFIG_NFT_NAT and CONFIG_NFT_NUMGEN",
            ),
            Self::BridgeFilter => (
                "nftables for bridges",
                "`loss` and one-way or partial partitions",
                "a kernel with CONFIG_NF_TABLES_BRIDGE, which WSL2's default kernel does not have",
            ),
            Self::Delay => ("both netem and packet redirection", "`delay`", "a kernel with CONFIG_NET_SCH_NETEM"),
            Self::Shaping => (
                "packet redirection",
                "chaos faults that delay, drop or throttle the traffic of a Pod or Service",
                "/dev/net/tun, and Linux 5.17 with CONFIG_NETFILTER_EGRESS and CONFIG_NFT_FWD_NETDEV",
            ),
            Self::Reject => (
                "the reject statement of nftables",
                "chaos faults that reset connections",
                "a kernel with CONFIG_NF_TABLES_INET and CONFIG_NFT_REJECT",
            ),
            Self::Freezer => (
                "the cgroup freezer",
                "`pause` and snapshots of a running lab",
                "cgroup v2, or the freezer controller of cgroup v1",
            ),
            Self::Ipv6 => (
                "IPv6",
                "a dual-stack lab",
                "a kernel with CONFIG_IPV6 and CONFIG_NF_TABLES_IPV6, booted without ipv6.disable=1",
            ),
        };
        let what = format!("{needed_by} will not work, because this machine lacks {name} ({cause})");
        Error::lacking(what, format!("it needs {remedy}"))
    }

    fn probe(self) -> Result<()> {
        match self {
            Self::Namespaces => probe_namespaces(),
            Self::Overlay => match rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC) {
                // Other errors are about this system call, which the lab does not depend on.
                Err(Errno::NODEV) => Err(Error::io("open an overlay file system")(Errno::NODEV.into())),
                _ => Ok(()),
            },
            Self::Links => netns::temporary(probe_links),
            Self::Nat => {
                let target = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
                let rule = Rule::default().new_connection().by_chance(1, WHOLE).translate_to(target);
                probe_rule(Family::Ipv4, Hook::OutputNat, rule)
            }
            Self::BridgeFilter => {
                let rules =
                    [state::Rule::Cut { from: 0, to: 1 }, state::Rule::Lose { node: 0, incoming: true, share: 1 }];
                netns::temporary(move || async move { filter::apply(&rules) })
            }
            Self::Delay => netns::temporary(|| netem::apply("lo", PROBE_DELAY)).or_else(|_| Self::Shaping.probe()),
            Self::Shaping => netns::temporary(|| async {
                Shaper::start("lo", &[Packets::All], Shape::Delay(PROBE_DELAY)).await.map(drop)
            }),
            Self::Reject => {
                let to_port = Packets::To(Port { protocol: Protocol::Tcp, number: 1 }).rule(IpVersion::V4);
                probe_rule(Family::Inet, Hook::Input, to_port.reject_with_reset())
            }
            Self::Freezer => probe_freezer(),
            Self::Ipv6 => {
                let address = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1);
                netns::temporary(move || async move {
                    netlink::add_address(&netlink::connect()?, "lo", address, 128).await
                })?;
                probe_rule(Family::Ipv6, Hook::OutputNat, Rule::default().translate_to((address, 1).into()))
            }
        }
    }
}

/// Fails if nodes cannot run on this machine. Only those that form a cluster need nftables.
pub fn require_essentials(has_cluster: bool) -> Result<()> {
    [Feature::Namespaces, Feature::Overlay, Feature::Links].into_iter().try_for_each(Feature::require)?;
    if has_cluster { Feature::Nat.require() } else { Ok(()) }
}

/// The errors with which faults would refuse on this machine.
#[must_use]
pub fn unavailable_faults() -> Vec<Error> {
    OPTIONAL.into_iter().filter_map(|feature| feature.require().err()).collect()
}

fn probe_namespaces() -> Result<()> {
    for kind in NAMESPACES {
        let path = Path::new("/proc/self/ns").join(kind);
        path.symlink_metadata().map_err(Error::io(path.display().to_string()))?;
    }
    netns::temporary(|| async { Ok(()) })
}

async fn probe_links() -> Result<()> {
    let net = netlink::connect()?;
    let own = File::open("/proc/thread-self/ns/net").map_err(Error::io("open the network namespace"))?;
    netlink::add_bridge(&net, "probe").await?;
    netlink::add_veth(&net, "probe0", "probe1", &own, None).await
}

fn probe_rule(family: Family, hook: Hook<'static>, rule: Rule) -> Result<()> {
    let chains = vec![Chain { name: "probe", hook, rules: vec![rule] }];
    let table = Table { family, name: "probe", chains };
    netns::temporary(move || async move { table.create().map_err(Error::io("add an nftables rule")) })
}

fn probe_freezer() -> Result<()> {
    let can_freeze = |controllers: &str| controllers.is_empty() || controllers.split(',').any(|name| name == "freezer");
    if cgroup::hierarchies()?.iter().any(|hierarchy| can_freeze(&hierarchy.controllers)) {
        return Ok(());
    }
    Err(Error::io("find its mount")(std::io::ErrorKind::NotFound.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_faults_the_cause_and_the_remedy() {
        let cause = Error::io("install the switch's rules")(Errno::NOENT.into());
        let message = Feature::BridgeFilter.missing(cause).to_string();
        assert!(message.starts_with("`loss` and one-way or partial partitions will not work"), "{message}");
        assert!(message.contains("(install the switch's rules: No such file"), "{message}");
        assert!(message.contains("it needs a kernel with CONFIG_NF_TABLES_BRIDGE"), "{message}");
    }

    #[test]
    fn the_remedy_of_the_cause_is_not_repeated() {
        let cause = Error::Lacking { what: "cannot divert packets".to_owned(), how: "an inner remedy".to_owned() };
        let message = Feature::Shaping.missing(cause).to_string();
        assert!(message.contains("(cannot divert packets)") && !message.contains("inner"), "{message}");
    }
}
