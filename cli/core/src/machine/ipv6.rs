//! Whether this machine can give its Pods IPv6 addresses.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use trellis_proto::netd::dual_stack_client::DualStackClient;
use trellis_proto::netd::{DualStackReply, DualStackRequest};

use super::facts::{Grade, Line};
use super::peers;

/// The kernel removes IPv6 from a link with a smaller MTU (RFC 8200).
const MIN_MTU: u32 = 1280;
const SYSCTLS: &str = "/proc/sys/net/ipv6/conf";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("the kernel has no IPv6; remove ipv6.disable=1 from its command line")]
    NoKernelSupport,
    #[error("it is turned off on {0}; set net.ipv6.conf.{0}.disable_ipv6 to 0")]
    Disabled(String),
    #[error("the MTU of {link} is {mtu}, and IPv6 needs at least {MIN_MTU}")]
    MtuTooSmall { link: String, mtu: u32 },
}

/// The interface that has the node's address.
#[derive(Debug)]
struct Underlay {
    name: String,
    mtu: Option<u32>,
}

impl Underlay {
    fn with_address(address: IpAddr) -> Option<Self> {
        let mut entries = nix::ifaddrs::getifaddrs().ok()?;
        let entry = entries.find(|entry| {
            let ipv4 = entry.address.as_ref().and_then(|listed| listed.as_sockaddr_in());
            ipv4.is_some_and(|ipv4| ipv4.ip() == address)
        })?;
        // An address may have a label such as `eth0:1`.
        let name = entry.interface_name.split(':').next()?.to_owned();
        Some(Self { mtu: read_number(&Path::new("/sys/class/net").join(&name).join("mtu")), name })
    }
}

/// For a node of a dual-stack cluster. Its netd knows best, because a tunnel changes what the underlay needs. Until
/// netd has its IPv6 range, the kernel's settings are read. `address` is the node's own.
pub async fn check(run_dir: &Path, address: Option<IpAddr>) -> Line {
    if let Some(DualStackReply { pod_cidr, problem }) = ask_netd(run_dir).await {
        if !problem.is_empty() {
            return Line::new(Grade::Fail, format!("IPv6: new Pods get no address: {problem}"));
        }
        if !pod_cidr.is_empty() {
            return Line::new(Grade::Ok, format!("IPv6: new Pods get an address in {pod_cidr}"));
        }
    }
    let underlay = address.and_then(Underlay::with_address);
    match find_problem(Path::new(SYSCTLS), underlay) {
        Some(problem) => Line::new(Grade::Warn, format!("IPv6: {problem}")),
        None => Line::new(Grade::Ok, "IPv6: it is turned on in the kernel"),
    }
}

async fn ask_netd(run_dir: &Path) -> Option<DualStackReply> {
    let call = async |netd| DualStackClient::new(netd).status(DualStackRequest {}).await.ok();
    Some(peers::ask(&run_dir.join("netd/attach.sock"), call).await?.into_inner())
}

fn find_problem(sysctls: &Path, underlay: Option<Underlay>) -> Option<Problem> {
    let is_disabled = |link: &str| read_number(&sysctls.join(link).join("disable_ipv6")) != Some(0);
    if !sysctls.exists() {
        return Some(Problem::NoKernelSupport);
    }
    if is_disabled("lo") {
        return Some(Problem::Disabled("lo".to_owned()));
    }
    let Underlay { name, mtu } = underlay?;
    if let Some(mtu) = mtu.filter(|mtu| *mtu < MIN_MTU) {
        return Some(Problem::MtuTooSmall { link: name, mtu });
    }
    is_disabled(&name).then_some(Problem::Disabled(name))
}

/// netd puts the Pods' gateway there.
pub(super) fn loopback_addresses() -> Vec<Ipv6Addr> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|entry| entry.interface_name == "lo");
    entries.filter_map(|entry| Some(entry.address?.as_sockaddr_in6()?.ip())).collect()
}

pub(super) fn is_forwarding() -> bool {
    read_number(&Path::new(SYSCTLS).join("all/forwarding")).is_some_and(|value| value != 0)
}

fn read_number(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_obstacle_in_the_kernel_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let sysctls = dir.path().join("conf");
        let set_disabled = |link: &str, value: &str| {
            fs::create_dir_all(sysctls.join(link)).unwrap();
            fs::write(sysctls.join(link).join("disable_ipv6"), value).unwrap();
        };
        let problem = |mtu| find_problem(&sysctls, Some(Underlay { name: "eth0".into(), mtu: Some(mtu) }));
        assert_eq!(problem(1500), Some(Problem::NoKernelSupport));
        set_disabled("lo", "1\n");
        assert_eq!(problem(1500), Some(Problem::Disabled("lo".into())));
        set_disabled("lo", "0\n");
        assert_eq!(problem(1279), Some(Problem::MtuTooSmall { link: "eth0".into(), mtu: 1279 }));
        set_disabled("eth0", "1\n");
        assert_eq!(problem(1280), Some(Problem::Disabled("eth0".into())));
        set_disabled("eth0", "0\n");
        assert_eq!(problem(1280), None);
    }
}
