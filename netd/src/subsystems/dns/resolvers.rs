//! Finds the node's resolvers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;

/// As in resolv.conf(5).
const MAX_RESOLVERS: usize = 3;
/// systemd-resolved also answers from the node's `/etc/hosts`, where the node's own name is often 127.0.1.1.
const SYSTEMD_STUBS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 53), Ipv4Addr::new(127, 0, 0, 54)];

/// Where the resolvers come from.
#[derive(Clone, Debug)]
pub enum Resolvers {
    /// The `nameserver` lines of files, which may change.
    Files {
        /// The node's resolv.conf.
        node: PathBuf,
        /// The servers that systemd-resolved forwards to. They take the place of its stub address in `node`.
        systemd: PathBuf,
    },
    /// These.
    Fixed(Vec<SocketAddr>),
}

impl Resolvers {
    /// The files at their standard paths.
    pub(crate) fn of_node() -> Self {
        Self::Files { node: "/etc/resolv.conf".into(), systemd: "/run/systemd/resolve/resolv.conf".into() }
    }

    /// In order of preference. Those on loopback count: netd runs in the node's network namespace.
    pub(super) fn read(&self) -> Vec<SocketAddr> {
        let (node, systemd) = match self {
            Self::Files { node, systemd } => (node, systemd),
            Self::Fixed(resolvers) => return resolvers.clone(),
        };
        let read = |path| nameservers(&std::fs::read_to_string(path).unwrap_or_default());
        let mut resolvers = Vec::new();
        for listed in read(node) {
            let is_stub = matches!(listed.ip(), IpAddr::V4(address) if SYSTEMD_STUBS.contains(&address));
            let mut servers = if is_stub { read(systemd) } else { Vec::new() };
            if servers.is_empty() {
                servers.push(listed);
            }
            for server in servers {
                if !resolvers.contains(&server) {
                    resolvers.push(server);
                }
            }
        }
        resolvers.truncate(MAX_RESOLVERS);
        resolvers
    }
}

fn nameservers(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let text = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        match text.split_once('%') {
            None => Some(SocketAddr::new(text.parse().ok()?, 53)),
            Some((address, scope)) => {
                let scope = scope.parse().ok().or_else(|| nix::net::if_::if_nametoindex(scope).ok())?;
                Some(SocketAddrV6::new(address.parse().ok()?, 53, 0, scope).into())
            }
        }
    };
    text.lines().filter_map(address).take(MAX_RESOLVERS).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn resolvers(node_text: &str, systemd_text: Option<&str>) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let [node, systemd] = ["node", "systemd"].map(|name| directory.path().join(name));
        std::fs::write(&node, node_text).unwrap();
        if let Some(text) = systemd_text {
            std::fs::write(&systemd, text).unwrap();
        }
        Resolvers::Files { node, systemd }.read().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn resolv_conf_gives_three_nameservers_at_most() {
        let text = "# nameserver 192.0.2.9\nsearch lan\nnameserver 127.0.0.1\nnameserver bad\n\
                    nameserver\tfe80::1%lo # link\nnameserver 2001:db8::1\nnameserver 192.0.2.4\n";
        assert_eq!(resolvers(text, None), ["127.0.0.1:53", "[fe80::1%1]:53", "[2001:db8::1]:53"]);
    }

    #[test]
    fn the_upstreams_of_systemd_resolved_replace_its_stub() {
        let (stub, upstreams) = ("nameserver 127.0.0.53\n", Some("nameserver 192.0.2.1\nnameserver 192.0.2.2\n"));
        assert_eq!(resolvers(stub, upstreams), ["192.0.2.1:53", "192.0.2.2:53"]);
        let mixed = "nameserver 192.0.2.2\nnameserver 127.0.0.53\n";
        assert_eq!(resolvers(mixed, upstreams), ["192.0.2.2:53", "192.0.2.1:53"]);
        assert_eq!(resolvers("nameserver 127.0.0.1\n", upstreams), ["127.0.0.1:53"], "another local resolver");
        for without_upstreams in [None, Some("# No DNS servers known.\n")] {
            assert_eq!(resolvers(stub, without_upstreams), ["127.0.0.53:53"]);
        }
    }
}
