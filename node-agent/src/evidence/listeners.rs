//! The sockets that listen in a Pod's network namespace.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use trellis_proto::evidence::{Listener, Listeners};
use trellis_proto::patience::stretched;

use crate::runtime::shim::Shim;

const MAX_SOCKETS: usize = 256;
const MAX_ROWS: usize = 8192;
const TIMEOUT: Duration = Duration::from_secs(1);
/// Socket states, as `/proc/net` prints them.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

pub(crate) async fn of_pod(shim: &Shim) -> Option<Listeners> {
    let read = async {
        let (netns, _) = shim.netns().await.ok()?;
        let task = tokio::task::spawn_blocking(move || trellis_sandbox::netns::inside(netns.as_fd(), of_thread));
        task.await.ok()?.ok()?
    };
    tokio::time::timeout(stretched(TIMEOUT), read).await.ok()?
}

fn of_thread() -> Option<Listeners> {
    let mut found = BTreeSet::new();
    let mut truncated = false;
    for (table, udp) in [("tcp", false), ("tcp6", false), ("udp", true), ("udp6", true)] {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            Err(error) if error.kind() == ErrorKind::NotFound && table.ends_with('6') => continue,
            other => other.ok()?,
        };
        for (index, row) in BufReader::new(file).lines().skip(1).enumerate() {
            if index == MAX_ROWS {
                truncated = true;
                break;
            }
            match local_address(&row.ok()?, if udp { UDP_UNCONNECTED } else { TCP_LISTEN }) {
                Some((address, port)) => found.insert((udp, port, address)),
                None if udp => continue,
                // The kernel lists listeners before connections.
                None => break,
            };
        }
    }
    truncated |= found.len() > MAX_SOCKETS;
    let sockets = found.into_iter().take(MAX_SOCKETS);
    let first_port = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap_or_default();
    Some(Listeners {
        sockets: sockets.map(|(udp, port, address)| Listener { address: address.to_string(), port, udp }).collect(),
        truncated,
        first_unprivileged_port: first_port.trim().parse().unwrap_or_default(),
    })
}

/// The local address of the socket in this thread's network namespace that is connected to `peer`.
pub(crate) fn accepted_from(peer: SocketAddr) -> Option<(IpAddr, u32)> {
    let tables = ["tcp", "tcp6"].map(|table| File::open(format!("/proc/thread-self/net/{table}")));
    let mut rows = tables.into_iter().flatten().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    rows.find_map(|row| {
        let mut addresses = row.split_ascii_whitespace().skip(1).map(socket_address);
        let (local, remote) = (addresses.next()??, addresses.next()??);
        (remote == (peer.ip(), u32::from(peer.port()))).then_some(local)
    })
}

fn local_address(row: &str, state: &str) -> Option<(IpAddr, u32)> {
    let mut columns = row.split_ascii_whitespace();
    let local = columns.nth(1)?;
    if columns.nth(1)? != state {
        return None;
    }
    socket_address(local)
}

fn socket_address(column: &str) -> Option<(IpAddr, u32)> {
    let (address, port) = column.split_once(':')?;
    // The address is printed as 32-bit words in the machine's byte order.
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some((address, u32::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_give_the_local_address_of_listeners_only() {
        let parsed = |row| local_address(row, TCP_LISTEN).map(|(address, port)| format!("{address} {port}"));
        for (row, wanted) in [
            ("  0: 0100007F:1F90 00000000:0000 0A 0", Some("127.0.0.1 8080")),
            ("  1: 00000000000000000000000001000000:0050 0:0000 0A 0", Some("::1 80")),
            ("  2: 0000000000000000FFFF00000100007F:0050 0:0000 0A 0", Some("127.0.0.1 80")),
            ("  3: 0100007F:1F90 0100007F:9000 01 0", None),
            ("  4: 7F:1F90 0:0 0A", None),
        ] {
            assert_eq!(parsed(row).as_deref(), wanted, "{row}");
        }
    }
}
