//! What decides about a packet besides the main table: routing rules, and each interface's settings.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_DUMP};
use nix::libc::{self, RT_TABLE_MAIN, RTA_DST, RTA_IIF, RTA_OIF, RTA_SRC, RTA_TABLE};

use super::KernelError;
use super::attributes::{Reader, Writer};
use super::family::{Address, Network};
use super::rtnl::{ROUTE_PROTOCOL, Rtnl};

const INET: u8 = libc::AF_INET as u8;
/// Of `fib_rule_hdr` and `rtmsg`. Rules also share the numbers of the destination and the table with routes.
const HEADER_BYTES: usize = 12;
const FRA_PRIORITY: u16 = 6;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
const RTM_F_LOOKUP_TABLE: u32 = 0x1000;
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// Just before Tailscale's rules.
pub(crate) const RULE_PRIORITY: u32 = 5200;

/// A routing rule or a route.
pub(crate) struct Entry<A: Address> {
    pub destination: Option<A::Network>,
    pub table: u32,
    pub interface: Option<u32>,
    pub is_ours: bool,
}

fn number(attributes: Reader<'_>, kind: u16) -> Option<u32> {
    Some(u32::from_ne_bytes(*attributes.get(kind)?.first_chunk()?))
}

fn entry<A: Address>(payload: &[u8]) -> Option<Entry<A>> {
    let attributes = Reader(payload.get(HEADER_BYTES..)?);
    Some(Entry {
        destination: attributes.get(RTA_DST).and_then(|bytes| A::from_bytes(bytes)?.with_prefix(payload[1])),
        table: number(attributes, RTA_TABLE)?,
        interface: number(attributes, RTA_OIF),
        is_ours: payload[5] == ROUTE_PROTOCOL || attributes.get(FRA_PROTOCOL) == Some(&[ROUTE_PROTOCOL]),
    })
}

/// `to RANGE lookup main suppress_prefixlength 0`
fn rule<N: Network>(range: N) -> Vec<u8> {
    let mut out =
        Writer(vec![N::Address::FAMILY, range.prefix(), 0, 0, RT_TABLE_MAIN, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
    out.bytes(RTA_DST, &range.network().bytes());
    out.bytes(FRA_PRIORITY, &RULE_PRIORITY.to_ne_bytes());
    out.bytes(FRA_SUPPRESS_PREFIXLEN, &[0; 4]);
    out.bytes(FRA_PROTOCOL, &[ROUTE_PROTOCOL]);
    out.0
}

impl Rtnl {
    /// Empty if the kernel has no policy routing.
    pub(crate) fn rules<A: Address>(&mut self) -> Result<Vec<Entry<A>>, KernelError> {
        let header = [&[A::FAMILY][..], &[0; HEADER_BYTES - 1]].concat();
        match self.raw("list", "routing rules", libc::RTM_GETRULE, NLM_F_DUMP, &header) {
            Err(error) if matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => Ok(Vec::new()),
            replies => Ok(replies?.iter().filter_map(|reply| entry(&reply.payload)).collect()),
        }
    }

    pub(crate) fn add_rule(&mut self, range: impl Network) -> Result<(), KernelError> {
        self.raw("add", "a routing rule", libc::RTM_NEWRULE, NLM_F_CREATE, &rule(range)).map(drop)
    }

    pub(crate) fn delete_rule(&mut self, range: impl Network) -> Result<(), KernelError> {
        self.raw("delete", "a routing rule", libc::RTM_DELRULE, 0, &rule(range)).map(drop)
    }

    /// The route of the node's own packet, or of one `from` a source and an interface. `None` if it is discarded.
    pub(crate) fn route_of<A: Address>(&mut self, to: A, from: Option<(A, u32)>) -> Option<Entry<A>> {
        let mut out = Writer(vec![A::FAMILY, A::BITS, 0, 0, 0, 0, 0, 0]);
        out.0.extend((RTM_F_LOOKUP_TABLE | RTM_F_FIB_MATCH).to_ne_bytes());
        out.bytes(RTA_DST, &to.bytes());
        if let Some((source, interface)) = from {
            out.bytes(RTA_SRC, &source.bytes());
            out.bytes(RTA_IIF, &interface.to_ne_bytes());
        }
        entry(&self.raw("get", "a route", libc::RTM_GETROUTE, 0, &out.0).ok()?.first()?.payload)
    }

    /// The interfaces whose `forwarding` is off. `NETCONFA_*`: index 1, forwarding 2.
    pub(crate) fn not_forwarding(&mut self) -> Result<Vec<u32>, KernelError> {
        let replies = self.raw("list", "interface settings", libc::RTM_GETNETCONF, NLM_F_DUMP, &[INET, 0, 0, 0])?;
        let all = replies.iter().filter_map(|reply| reply.payload.get(4..).map(Reader));
        Ok(all.filter(|settings| number(*settings, 2) == Some(0)).filter_map(|settings| number(settings, 1)).collect())
    }

    /// The interface then sends every frame to its own hardware address.
    pub(crate) fn disable_arp(&mut self, index: u32) -> Result<(), KernelError> {
        let header = [0, index, libc::IFF_NOARP as u32, libc::IFF_NOARP as u32].map(u32::to_ne_bytes).concat();
        self.raw("disable", "ARP", libc::RTM_SETLINK, 0, &header).map(drop)
    }
}
