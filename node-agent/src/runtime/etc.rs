//! What a container finds in /etc besides its image's files: hosts, resolv.conf, hostname; made
//! once a Pod, bind-mounted into each of its containers. hosts is written again whenever one of them starts.
use k8s_openapi::api::core::v1::Pod;
use std::{
    fs,
    io::{self, Read},
    net::{IpAddr, Ipv6Addr},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// resolv.conf's own limits (Kubernetes: three servers).
const NAMESERVERS_MAX: usize = 3;
const SEARCH_DOMAINS_MAX: usize = 32;
const SEARCH_BYTES_MAX: usize = 2048;
/// The kernel's limit.
const HOSTNAME_BYTES_MAX: usize = 64;
const CLUSTER_DOMAIN: &str = "cluster.local";
const NODE_RESOLV: &str = "/etc/resolv.conf";
/// The servers that systemd-resolved itself asks; the node's own file names only 127.0.0.53 then.
const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";

/// The Pod's hostname, fully qualified with `setHostnameAsFQDN`. On the node's network it is the node's.
pub fn hostname(pod: &Pod) -> String {
    if host_network(pod) {
        return rustix::system::uname().nodename().to_string_lossy().into_owned();
    }
    let qualified = pod.spec.as_ref().and_then(|spec| spec.set_hostname_as_fqdn) == Some(true);
    fqdn(pod).filter(|_| qualified).unwrap_or_else(|| short_hostname(pod))
}

/// Refuses a hostname that the kernel would refuse.
pub(crate) fn check_hostname(pod: &Pod) -> Result<(), String> {
    let name = hostname(pod);
    if name.len() <= HOSTNAME_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "setHostnameAsFQDN: {name} has {} characters and the limit is {HOSTNAME_BYTES_MAX}; \
         shorten the hostname or the subdomain",
        name.len()
    ))
}

/// Only a Pod with a subdomain has one.
fn fqdn(pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.hostname_override.is_none())?;
    let subdomain = spec.subdomain.as_deref().filter(|subdomain| !subdomain.is_empty())?;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    Some(format!("{}.{subdomain}.{namespace}.svc.{CLUSTER_DOMAIN}", short_hostname(pod)))
}

/// spec.hostnameOverride, spec.hostname, else the Pod's name, cut to the length of a DNS label.
fn short_hostname(pod: &Pod) -> String {
    let spec = pod.spec.as_ref();
    let set = spec.and_then(|s| s.hostname_override.clone().or_else(|| s.hostname.clone())).filter(|h| !h.is_empty());
    let name = set.or_else(|| pod.metadata.name.clone()).unwrap_or_default();
    let cut: String = name.chars().take(63).collect();
    cut.trim_end_matches(['-', '.']).to_owned()
}

fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|s| s.host_network).unwrap_or(false)
}

/// `/etc/hosts`; on the node's network it is the node's own with the aliases appended.
pub fn hosts(pod: &Pod, pod_ips: &[String], node_hosts: Option<&str>) -> String {
    let spec = pod.spec.as_ref();
    let mut out = match node_hosts {
        Some(text) => format!("# Kubernetes-managed hosts file (host network).\n{text}"),
        None => {
            let mut own = String::from(
                "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
                 ::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\n\
                 fe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
            );
            let host = short_hostname(pod);
            for ip in pod_ips {
                match fqdn(pod) {
                    Some(fqdn) => own += &format!("{ip}\t{fqdn}\t{host}\n"),
                    None => own += &format!("{ip}\t{host}\n"),
                }
            }
            own
        }
    };
    let aliases = spec.and_then(|s| s.host_aliases.as_deref()).unwrap_or_default();
    if !aliases.is_empty() {
        out += "\n# Entries added by HostAliases.\n";
    }
    for alias in aliases {
        out += &format!("{}\t{}\n", alias.ip, alias.hostnames.clone().unwrap_or_default().join("\t"));
    }
    out
}

fn dns_policy(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.dns_policy.as_deref()).unwrap_or("ClusterFirst")
}

/// Whether the Pod's dnsPolicy asks for the cluster's DNS.
pub(crate) fn uses_cluster_dns(pod: &Pod) -> bool {
    match dns_policy(pod) {
        "ClusterFirst" => !host_network(pod),
        "ClusterFirstWithHostNet" => true,
        _ => false,
    }
}

/// `/etc/resolv.conf` from the dnsPolicy, the `node`'s file and dnsConfig. While `cluster_dns` is empty, the
/// ClusterFirst policies act like Default.
pub(crate) fn resolv_conf(pod: &Pod, node: &str, cluster_dns: &[String]) -> String {
    let (servers, search, options) = within_limits(wanted_resolv(pod, node, cluster_dns)).0;
    let mut out = String::new();
    if !search.is_empty() {
        out += &format!("search {}\n", search.join(" "));
    }
    for server in servers {
        out += &format!("nameserver {server}\n");
    }
    if !options.is_empty() {
        out += &format!("options {}\n", options.join(" "));
    }
    out
}

fn wanted_resolv(pod: &Pod, node: &str, cluster_dns: &[String]) -> Resolv {
    let spec = pod.spec.as_ref();
    let (mut servers, mut search, mut options): Resolv = match dns_policy(pod) {
        "None" => Default::default(),
        _ if uses_cluster_dns(pod) && !cluster_dns.is_empty() => {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let own = [format!("{namespace}.svc."), "svc.".to_owned(), String::new()].map(|part| part + CLUSTER_DOMAIN);
            let search = own.into_iter().chain(parse_resolv(node).1).collect();
            (cluster_dns.to_vec(), search, vec!["ndots:5".to_owned()])
        }
        _ => parse_resolv(node),
    };
    if let Some(config) = spec.and_then(|s| s.dns_config.as_ref()) {
        servers.extend(config.nameservers.iter().flatten().cloned());
        search.extend(config.searches.iter().flatten().cloned());
        for o in config.options.iter().flatten() {
            let name = o.name.clone().unwrap_or_default();
            let value = o.value.as_ref().filter(|value| !value.is_empty());
            set_option(&mut options, value.map_or(name.clone(), |value| format!("{name}:{value}")));
        }
    }
    (unique(servers), unique(search), options)
}

/// What fits, and a warning for each list that was cut.
fn within_limits((mut servers, mut search, options): Resolv) -> (Resolv, Vec<String>) {
    let wanted = (servers.len(), search.len());
    servers.truncate(NAMESERVERS_MAX);
    search.truncate(SEARCH_DOMAINS_MAX);
    while search.join(" ").len() > SEARCH_BYTES_MAX {
        search.pop();
    }
    let mut warnings = Vec::new();
    if servers.len() < wanted.0 {
        let cause = "Nameserver limits were exceeded, some nameservers have been omitted";
        warnings.push(format!("{cause}, the applied nameserver line is: {}", servers.join(" ")));
    }
    if search.len() < wanted.1 {
        let cause = "Search Line limits were exceeded, some search paths have been omitted";
        warnings.push(format!("{cause}, the applied search line is: {}", search.join(" ")));
    }
    ((servers, search, options), warnings)
}

/// An option replaces an earlier one of its name.
fn set_option(options: &mut Vec<String>, option: String) {
    options.retain(|old| old.split(':').next() != option.split(':').next());
    options.push(option);
}

fn unique(mut items: Vec<String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::new();
    items.retain(|item| seen.insert(item.clone()));
    items
}

/// The node's resolv.conf, as far as it is of use to one Pod.
struct NodeResolv {
    text: String,
    /// The servers that were left out.
    unreachable: Vec<String>,
}

/// For a Pod with a network of its own, systemd-resolved's file stands in if the node's names no server that it can reach.
fn node_resolv(pod: &Pod, pod_ips: &[String], read: impl Fn(&str) -> io::Result<String>) -> NodeResolv {
    let mut file = read(NODE_RESOLV).unwrap_or_default();
    if host_network(pod) {
        return NodeResolv { text: file, unreachable: Vec::new() };
    }
    let has_ipv6 = pod_ips.iter().any(|ip| ip.parse::<Ipv6Addr>().is_ok());
    if !parse_resolv(&file).0.iter().any(|server| is_reachable(server, has_ipv6)) {
        file = read(RESOLVED).unwrap_or(file);
    }
    let mut usable = NodeResolv { text: String::new(), unreachable: Vec::new() };
    for line in file.lines() {
        match parse_resolv(line).0.pop() {
            Some(server) if !is_reachable(&server, has_ipv6) => usable.unreachable.push(server),
            _ => usable.text += &format!("{line}\n"),
        }
    }
    usable
}

/// In a Pod, loopback and IPv6 link-local addresses mean its own interfaces. An IPv4 link-local one is routed.
fn is_reachable(server: &str, has_ipv6: bool) -> bool {
    let address = server.split_once('%').map_or(server, |(address, _interface)| address);
    match address.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => false,
        Ok(IpAddr::V6(ip)) => has_ipv6 && !ip.is_unicast_link_local(),
        Ok(IpAddr::V4(_)) | Err(_) => true,
    }
}

/// Servers, search domains, options.
type Resolv = (Vec<String>, Vec<String>, Vec<String>);

fn parse_resolv(text: &str) -> Resolv {
    let (mut servers, mut search, mut options) = (Vec::new(), Vec::new(), Vec::new());
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("nameserver") => servers.extend(words.next()),
            // systemd-resolved writes `search .` for an empty list.
            Some("search" | "domain") => {
                let domains = words.filter(|domain| domain != ".");
                search = domains.map(|domain| domain.strip_suffix('.').unwrap_or(&domain).to_owned()).collect();
            }
            Some("options") => words.for_each(|option| set_option(&mut options, option)),
            _ => {}
        }
    }
    (servers, search, options)
}

/// What a Pod's resolv.conf lacks.
pub struct Omitted {
    /// A warning for each list that did not fit.
    pub over_limit: Vec<String>,
    /// The node's servers, if the Pod needs one and can reach none.
    pub unreachable: Vec<String>,
}

/// Writes the three files into `dir`. In place, not by rename: running containers have bound them.
pub fn write(dir: &Path, pod: &Pod, pod_ips: &[String], cluster_dns: &[String]) -> io::Result<Omitted> {
    fs::create_dir_all(dir)?;
    let node = node_resolv(pod, pod_ips, |path| fs::read_to_string(path));
    write_hosts(dir, pod, pod_ips)?;
    write_changed(&dir.join("resolv.conf"), &resolv_conf(pod, &node.text, cluster_dns))?;
    write_changed(&dir.join("hostname"), &format!("{}\n", hostname(pod)))?;
    let ((servers, ..), over_limit) = within_limits(wanted_resolv(pod, &node.text, cluster_dns));
    Ok(Omitted { over_limit, unreachable: if servers.is_empty() { node.unreachable } else { Vec::new() } })
}

/// Writes only hosts, which undoes the containers' edits.
pub(crate) fn write_hosts(dir: &Path, pod: &Pod, pod_ips: &[String]) -> io::Result<()> {
    let node_hosts = host_network(pod).then(|| fs::read_to_string("/etc/hosts").unwrap_or_default());
    write_changed(&dir.join("hosts"), &hosts(pod, pod_ips, node_hosts.as_deref()))
}

/// A file that is written in place is empty for a moment to those who read it: only one that says
/// something else is, so that agent and netd may be started anew under running containers.
fn write_changed(path: &Path, text: &str) -> io::Result<()> {
    let mut old = Vec::new();
    // Containers write into it, as much as they like: one byte too many says enough.
    let read = fs::File::open(path).and_then(|f| f.take(text.len() as u64 + 1).read_to_end(&mut old));
    if read.is_err() || old != text.as_bytes() {
        fs::write(path, text)?;
    }
    // Whatever the agent's umask.
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(serde_json::json!({"metadata": {"name": "web-1", "namespace": "shop"}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn hosts_name_the_pod_and_its_aliases() {
        let p = pod(serde_json::json!({"containers": [], "hostname": "h", "subdomain": "s",
            "hostAliases": [{"ip": "10.1.1.1", "hostnames": ["a", "b"]}]}));
        let text = hosts(&p, &["10.244.1.7".into()], None);
        assert!(text.contains("10.244.1.7\th.s.shop.svc.cluster.local\th\n"));
        assert!(text.ends_with("10.1.1.1\ta\tb\n"));
        let plain = pod(serde_json::json!({"containers": []}));
        assert!(hosts(&plain, &["10.244.1.7".into()], None).contains("10.244.1.7\tweb-1\n"));
        assert!(hosts(&plain, &[], Some("1.2.3.4 node\n")).contains("1.2.3.4 node\n"));
    }

    #[test]
    fn resolv_conf_follows_dns_policy() {
        let node = "# c\nsearch corp.example\nnameserver 192.0.2.1\noptions timeout:1\n";
        let dns = ["10.96.0.10".to_owned()];
        let first = pod(serde_json::json!({"containers": []}));
        assert_eq!(
            resolv_conf(&first, node, &dns),
            "search shop.svc.cluster.local svc.cluster.local cluster.local corp.example\n\
             nameserver 10.96.0.10\noptions ndots:5\n"
        );
        assert_eq!(resolv_conf(&first, node, &[]), "search corp.example\nnameserver 192.0.2.1\noptions timeout:1\n");
        let none = pod(serde_json::json!({"containers": [], "dnsPolicy": "None", "dnsConfig": {
            "nameservers": ["1.1.1.1", "2.2.2.2", "3.3.3.3", "4.4.4.4"], "searches": ["x"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}]}}));
        let text = resolv_conf(&none, node, &dns);
        assert_eq!(
            text,
            "search x\nnameserver 1.1.1.1\nnameserver 2.2.2.2\nnameserver 3.3.3.3\noptions ndots:2 edns0\n"
        );
    }

    #[test]
    fn each_policy_chooses_its_nameserver() {
        for (policy, host_network, server) in [
            ("ClusterFirst", false, "10.96.0.10"),
            ("ClusterFirst", true, "192.0.2.1"),
            ("ClusterFirstWithHostNet", false, "10.96.0.10"),
            ("ClusterFirstWithHostNet", true, "10.96.0.10"),
            ("Default", false, "192.0.2.1"),
        ] {
            let p = pod(serde_json::json!({"containers": [], "dnsPolicy": policy, "hostNetwork": host_network}));
            let text = resolv_conf(&p, "nameserver 192.0.2.1\n", &["10.96.0.10".to_owned()]);
            assert_eq!(parse_resolv(&text).0, [server], "{policy}, hostNetwork {host_network}");
        }
    }

    #[test]
    fn dns_config_is_merged_without_duplicates_and_within_limits() {
        let mut searches = vec!["cluster.local".to_owned()];
        searches.extend((0..31).map(|n| format!("d{n}")));
        let p = pod(serde_json::json!({"containers": [], "dnsConfig": {"nameservers": ["10.96.0.10", "192.0.2.2"],
            "searches": searches, "options": [{"name": "ndots", "value": "1"}]}}));
        let (servers, search, options) = parse_resolv(&resolv_conf(&p, "search .\n", &["10.96.0.10".to_owned()]));
        assert_eq!(servers, ["10.96.0.10", "192.0.2.2"]);
        assert_eq!((search.len(), search[3].as_str()), (32, "d0"));
        assert_eq!(options, ["ndots:1"]);
    }

    #[test]
    fn the_hostname_can_be_fully_qualified() {
        let with = |subdomain: &str| {
            pod(serde_json::json!({"containers": [], "subdomain": subdomain, "setHostnameAsFQDN": true}))
        };
        assert_eq!(hostname(&with("")), "web-1");
        assert_eq!(hostname(&with("s")), "web-1.s.shop.svc.cluster.local");
        assert!(hosts(&with("s"), &["10.244.1.7".into()], None).contains("\tweb-1.s.shop.svc.cluster.local\tweb-1\n"));
        assert_eq!(check_hostname(&with(&"s".repeat(35))), Ok(()));
        assert!(check_hostname(&with(&"s".repeat(36))).unwrap_err().contains("has 65 characters"));
    }

    #[test]
    fn a_pod_is_told_only_the_ipv6_servers_that_it_can_reach() {
        let p = pod(serde_json::json!({"containers": [], "dnsPolicy": "Default"}));
        let addresses = ["10.244.1.7".to_owned(), "fd42::af4:107".to_owned()];
        let told = |own: &str, pod_ips: &[String]| {
            let node = node_resolv(&p, pod_ips, |_| Ok(own.to_owned()));
            (resolv_conf(&p, &node.text, &[]), node.unreachable.join(" "))
        };
        let own = "nameserver fe80::1%eth0\nnameserver ::\nnameserver 2001:db8::1\nnameserver 192.0.2.1\n";
        assert_eq!(told(own, &addresses).0, "nameserver 2001:db8::1\nnameserver 192.0.2.1\n");
        assert_eq!(told(own, &addresses[..1]).0, "nameserver 192.0.2.1\n");
        let local = "nameserver fe80::1\nnameserver ::ffff:127.0.0.1\n";
        assert_eq!(told(local, &addresses), (String::new(), "fe80::1 ::ffff:127.0.0.1".to_owned()));
    }

    #[test]
    fn a_pod_is_told_no_dns_server_on_the_nodes_loopback() {
        let stub = "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n";
        let resolved = "nameserver 192.0.2.1\nsearch lan\n";
        let dnsmasq = "nameserver 127.0.0.1\nnameserver ::1\n";
        let mixed = "nameserver 127.0.0.1\nnameserver 192.0.2.7\n";
        for (own, other, of_pod) in [
            (stub, Some(resolved), "search lan\nnameserver 192.0.2.1\n"),
            (stub, None, "search lan\noptions edns0 trust-ad\n"),
            (dnsmasq, None, ""),
            (mixed, Some(resolved), "nameserver 192.0.2.7\n"),
        ] {
            let read = |path: &str| match path {
                NODE_RESOLV => Ok(own.to_owned()),
                _ => other.map(str::to_owned).ok_or(io::ErrorKind::NotFound.into()),
            };
            let told = |p: &Pod| resolv_conf(p, &node_resolv(p, &[], read).text, &[]);
            assert_eq!(told(&pod(serde_json::json!({"containers": []}))), of_pod, "{own}");
            let on_node = told(&pod(serde_json::json!({"containers": [], "hostNetwork": true})));
            assert_eq!(parse_resolv(&on_node), parse_resolv(own), "the node's network has the node's loopback");
        }
        // Its own loopback is another matter.
        let own = serde_json::json!({"containers": [], "dnsConfig": {"nameservers": ["127.0.0.1"]}});
        assert_eq!(resolv_conf(&pod(own), "", &[]), "nameserver 127.0.0.1\n");
    }

    #[test]
    fn on_the_nodes_network_the_hostname_is_the_nodes() {
        let node = rustix::system::uname().nodename().to_str().unwrap().to_owned();
        let on_node = pod(serde_json::json!({"containers": [], "hostNetwork": true, "hostname": "own"}));
        assert_eq!(hostname(&on_node), node);
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &on_node, &[], &[]).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("hostname")).unwrap(), format!("{node}\n"));
    }

    #[test]
    fn a_file_that_says_the_same_is_left_alone() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let p = pod(serde_json::json!({"containers": []}));
        let write = |ip: &str| write(dir.path(), &p, &[ip.to_owned()], &[]).unwrap();
        write("10.244.1.7");
        let of = |name: &str| {
            let m = fs::metadata(dir.path().join(name)).unwrap();
            (m.ino(), m.mtime(), m.mtime_nsec())
        };
        // No write can be mistaken for one in the same tick of the clock.
        let old = fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH);
        let names = ["hosts", "resolv.conf", "hostname"];
        for name in names {
            fs::File::options().write(true).open(dir.path().join(name)).unwrap().set_times(old).unwrap();
        }
        let before = names.map(of);
        write("10.244.1.7");
        assert_eq!(names.map(of), before);
        write("10.244.1.8");
        assert!(fs::read_to_string(dir.path().join("hosts")).unwrap().contains("10.244.1.8"));
        assert_eq!(of("hosts").0, before[0].0, "running containers have bound this very file");
        assert_eq!(of("resolv.conf"), before[1]);
        let hosts = fs::read(dir.path().join("hosts")).unwrap();
        // As a container can make it: without a byte on the disk, and more than any memory.
        fs::File::options().write(true).open(dir.path().join("hosts")).unwrap().set_len(1 << 40).unwrap();
        write("10.244.1.8");
        assert_eq!(fs::read(dir.path().join("hosts")).unwrap(), hosts);
    }

    #[test]
    fn long_names_become_valid_hostnames() {
        let mut p = pod(serde_json::json!({"containers": []}));
        p.metadata.name = Some(format!("{}-tail", "a".repeat(62)));
        assert_eq!(hostname(&p), "a".repeat(62));
    }
}
