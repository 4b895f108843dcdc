//! ARP (RFC 826, and the announcements of RFC 5227), and the holders' advertisements. Pure.
//!
//! An advertisement is `TRV1`, a count, and for each address its four bytes and a priority. It is not authenticated:
//! whoever can send one can also take the address by ARP. A further byte, which earlier releases ignore, says that the
//! sender's netd is about to restart.

use std::net::Ipv4Addr;

use super::election::Priority;
use crate::kernel::rtnl::Mac;

pub(super) const ARP: u16 = 0x0806;
/// IEEE 802's first local experimental EtherType. Like ARP, it is neither routed nor seen by IP firewalls.
pub(super) const ADVERTISEMENT: u16 = 0x88b5;
pub(super) const MAX_BYTES: usize = 1514;

const MIN_BYTES: usize = 60;
const BROADCAST: Mac = [0xff; 6];
/// Ethernet and IPv4, their lengths, and the operation.
const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
const REPLY: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 2];
const MAGIC: [u8; 4] = *b"TRV1";
const RESTARTING: u8 = 1;
const ENTRY_BYTES: usize = 5;
const MAX_ENTRIES: usize = 200;

fn build(to: Mac, from: Mac, ether_type: u16, payload: &[&[u8]]) -> Vec<u8> {
    let mut frame = [&to[..], &from, &ether_type.to_be_bytes(), &payload.concat()].concat();
    frame.resize(frame.len().max(MIN_BYTES), 0);
    frame
}

/// The sender and the payload.
fn split(frame: &[u8]) -> Option<(Mac, &[u8])> {
    Some((*frame.get(6..)?.first_chunk()?, frame.get(14..)?))
}

/// The reply, if the frame is an ARP request for an address that this node holds.
pub(super) fn answer(frame: &[u8], own: Mac, holds: impl Fn(Ipv4Addr) -> bool) -> Option<Vec<u8>> {
    let (asker, rest) = split(frame)?.1.strip_prefix(&REQUEST)?.split_first_chunk::<6>()?;
    let (asker_ip, rest) = rest.split_first_chunk::<4>()?;
    let wanted = rest.get(6..)?.first_chunk::<4>()?;
    // A request for the sender's own address is an announcement.
    let is_ours = asker_ip != wanted && holds(Ipv4Addr::from(*wanted));
    is_ours.then(|| build(*asker, own, ARP, &[&REPLY, &own, wanted, asker, asker_ip]))
}

/// Gratuitous ARP, as a request and as a reply: some devices accept only one of them.
pub(super) fn announcements(own: Mac, address: Ipv4Addr) -> [Vec<u8>; 2] {
    let ip = address.octets();
    [(REQUEST, [0; 6]), (REPLY, own)]
        .map(|(kind, target)| build(BROADCAST, own, ARP, &[&kind, &own, &ip, &target, &ip]))
}

pub(super) fn advertisements(
    own: Mac,
    held: &[(Ipv4Addr, Priority)],
    restarting: bool,
) -> impl Iterator<Item = Vec<u8>> {
    held.chunks(MAX_ENTRIES).map(move |chunk| {
        let mut entries = vec![chunk.len() as u8];
        for (address, priority) in chunk {
            entries.extend(address.octets());
            entries.push(*priority as u8);
        }
        entries.extend(restarting.then_some(RESTARTING));
        build(BROADCAST, own, ADVERTISEMENT, &[&MAGIC, &entries])
    })
}

pub(super) fn parse_advertisement(frame: &[u8]) -> Option<(Mac, Vec<(Ipv4Addr, Priority)>)> {
    let (sender, payload) = split(frame)?;
    let (count, entries) = payload.strip_prefix(&MAGIC)?.split_first()?;
    let (entries, _) = entries.get(..usize::from(*count) * ENTRY_BYTES)?.as_chunks::<ENTRY_BYTES>();
    let held = entries.iter().map(|&[address @ .., priority]| (Ipv4Addr::from(address), Priority::from_wire(priority)));
    Some((sender, held.collect()))
}

/// For an advertisement with so many entries.
pub(super) fn is_restarting(frame: &[u8], entries: usize) -> bool {
    split(frame).is_some_and(|(_, payload)| payload.get(MAGIC.len() + 1 + entries * ENTRY_BYTES) == Some(&RESTARTING))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const CLIENT: Mac = [2, 0, 0, 0, 0, 9];
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

    #[test]
    fn only_a_whole_request_for_a_held_address_is_answered() {
        let (client_ip, ip) = ([192, 0, 2, 9], ADDRESS.octets());
        let request = build(BROADCAST, CLIENT, ARP, &[&REQUEST, &CLIENT, &client_ip, &[0; 6], &ip]);
        let reply = build(CLIENT, OWN, ARP, &[&REPLY, &OWN, &ip, &CLIENT, &client_ip]);
        assert_eq!(answer(&request, OWN, |address| address == ADDRESS), Some(reply));
        assert_eq!(answer(&request, OWN, |_| false), None);
        assert!((0..42).all(|length| answer(&request[..length], OWN, |_| true).is_none()));
        assert!(announcements(CLIENT, ADDRESS).iter().all(|frame| answer(frame, OWN, |_| true).is_none()));
    }

    #[test]
    fn many_addresses_are_split_over_frames() {
        let held: Vec<_> = (0..401).map(|n| (Ipv4Addr::from_bits(n), Priority::Draining)).collect();
        let frames: Vec<_> = advertisements(OWN, &held, false).collect();
        let parsed = frames.iter().filter_map(|frame| parse_advertisement(frame)).flat_map(|(_, held)| held);
        assert_eq!(parsed.collect::<Vec<_>>(), held);
        for restarting in [false, true] {
            assert!(advertisements(OWN, &held[..2], restarting).all(|frame| is_restarting(&frame, 2) == restarting));
        }
        assert!(frames[0].len() <= MAX_BYTES);
        assert!((0..frames[0].len()).all(|length| parse_advertisement(&frames[0][..length]).is_none()));
    }
}
