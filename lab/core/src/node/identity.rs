//! The files in `/etc` that tell a node from the host.
//!
//! They are a lower layer of its root, written at each boot. So booting needs no space on the disk, and the node's
//! own edits take precedence.

use std::{fs, io, net::Ipv4Addr, path::Path};

use super::{NodeSpec, TRELLIS_USER};
use crate::{Error, Result};

const FILES: [&str; 6] = ["etc/hostname", "etc/hosts", "etc/resolv.conf", "etc/machine-id", "etc/passwd", "etc/group"];
const FIRST_USER_ID: u32 = 1000;
const NOBODY: u32 = 65_534;
const END_OF_LAB_HOSTS: &str = "# trellis-lab rewrites the lines above. Add your own below.\n";

pub(super) fn write_layer(spec: &NodeSpec, layer: &Path) -> Result<()> {
    // The same after every start: 32 hex digits, as machine-id(5) requires.
    let digest = <sha2::Sha256 as sha2::Digest>::digest(spec.root.display().to_string().as_bytes());
    let machine_id: String = digest.iter().take(16).map(|b| format!("{b:02x}")).collect();
    let resolver = match spec.nameserver {
        Some(address) => format!("nameserver {address}\n"),
        None => "# No nameserver: this lab has no outbound access (see `trellis-lab up --egress`).\n".to_owned(),
    };
    let of_host = |path: &str| fs::read_to_string(path).map(|text| system_accounts(&text)).map_err(Error::io(path));
    let user = format!("trellis:*:{TRELLIS_USER}:{TRELLIS_USER}::/var/lib/trellis:/usr/sbin/nologin\n");
    let contents = [
        format!("{}\n", spec.name),
        hosts_file(&spec.hosts, ""),
        resolver,
        format!("{machine_id}\n"),
        of_host("/etc/passwd")? + &user,
        of_host("/etc/group")? + &format!("trellis:x:{TRELLIS_USER}:\n"),
    ];
    fs::create_dir_all(layer.join("etc")).map_err(Error::io(layer.display().to_string()))?;
    for (name, text) in FILES.iter().zip(contents) {
        fs::write(layer.join(name), text).map_err(Error::io(format!("write the node's /{name}")))?;
    }
    Ok(())
}

/// The lines of `/etc/passwd` or `/etc/group` without people, passwords and members.
fn system_accounts(file: &str) -> String {
    let mut accounts = String::new();
    for line in file.lines() {
        let fields: Vec<&str> = line.split(':').collect();
        let id = fields.get(2).and_then(|id| id.parse::<u32>().ok());
        if !id.is_some_and(|id| id < FIRST_USER_ID || id == NOBODY) {
            continue;
        }
        match fields[..] {
            [name, _, id, _members] => accounts += &format!("{name}:*:{id}:\n"),
            [name, _, id, group, _, home, shell] => accounts += &format!("{name}:*:{id}:{group}::{home}:{shell}\n"),
            _ => {}
        }
    }
    accounts
}

/// Updates an edited `/etc/hosts`, since nodes may have come and gone while this one was off. Call it in the node's root.
pub(super) fn refresh_hosts(spec: &NodeSpec) -> io::Result<()> {
    let path = Path::new("/etc/hosts");
    let old = fs::read_to_string(path)?;
    let new = hosts_file(&spec.hosts, &old);
    if new == old { Ok(()) } else { trellis_proto::node_config::write_atomically(path, new.as_bytes(), 0o644) }
}

fn hosts_file(nodes: &[(Ipv4Addr, String)], old: &str) -> String {
    let lines: String = nodes.iter().map(|(address, name)| format!("{address} {name}\n")).collect();
    let own = old.split_once(END_OF_LAB_HOSTS).map_or(old, |(_, own)| own);
    format!("127.0.0.1 localhost\n::1 localhost\n{lines}{END_OF_LAB_HOSTS}{own}")
}

/// Adds a line to the lab's part of a hosts file.
pub(crate) fn add_host(hosts: &mut String, line: &str) {
    hosts.insert_str(hosts.find(END_OF_LAB_HOSTS).unwrap_or(hosts.len()), line);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_only_the_system_accounts() {
        let users = "root:$6$hash:0:0:root:/root:/bin/sh\njane:x:1000:1000:Jane:/home/jane:/bin/sh\n+::::::\n";
        assert_eq!(system_accounts(users), "root:*:0:0::/root:/bin/sh\n");
        assert_eq!(
            system_accounts("sudo:x:27:jane\njane:x:1000:\nnogroup:x:65534:\n"),
            "sudo:*:27:\nnogroup:*:65534:\n"
        );
    }

    #[test]
    fn a_boot_replaces_the_labs_hosts_and_keeps_the_users() {
        let nodes = [(Ipv4Addr::new(172, 30, 0, 11), "n1".to_owned())];
        let edited = hosts_file(&nodes, "") + "172.30.0.11 registry\n";
        let mut stale = edited.clone();
        add_host(&mut stale, "172.30.0.12 removed\n");
        assert_eq!(hosts_file(&nodes, &stale), edited);
        assert_eq!(hosts_file(&nodes, "172.30.0.11 registry\n"), edited);
    }
}
