//! Gossip packets, delivered to the state machine in memory. Nothing is sent.
//!
//! The first byte of the input chooses the member limit. Each step after it is an operation byte, a length byte and
//! that many bytes of data.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use trellis_gossip::{Config, Effect, Gossip, GossipKey, MAX_PACKET_BYTES, NodeIdentity};

const KEY: [u8; 32] = [7; 32];
const VERSION: u8 = 1;
const OWN: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1));
const PEER: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 2));
const MAX_STEPS: usize = 24;

/// Packets made without the key are refused. Packets made with it cannot crash the node, rename it, exceed the member
/// limit or cause an oversized reply.
pub fn gossip(data: &[u8]) {
    let Some((limit, mut rest)) = data.split_first() else { return };
    let config = if limit % 2 == 0 { Config::default() } else { Config { max_members: 3, ..Config::default() } };
    let max_members = config.max_members;
    let identity = NodeIdentity {
        name: "a".to_owned(),
        address: OWN,
        pod_cidr: None,
        version: String::new(),
        epoch: 5,
        api_addresses: Vec::new(),
    };
    let mut now = Duration::ZERO;
    let mut node = Gossip::new(identity, &GossipKey::new(KEY), config, 1, now).unwrap();
    node.announce(now, [PEER]);
    for _ in 0..MAX_STEPS {
        let [operation, length, tail @ ..] = rest else { return };
        let (bytes, tail) = tail.split_at(tail.len().min(usize::from(*length)));
        rest = tail;
        let effects = match operation % 4 {
            0 => {
                let refused = node.counters().refused;
                let effects = node.on_packet(now, PEER, bytes);
                assert_eq!(node.counters().refused, refused + 1, "an unsealed packet was accepted");
                assert!(!effects.iter().any(|e| matches!(e, Effect::Send { .. })), "an unsealed packet was answered");
                effects
            }
            1 | 2 => node.on_packet(now, PEER, &seal(bytes)),
            _ => {
                now += Duration::from_millis(20) * u32::from(operation / 4);
                node.on_timer(now)
            }
        };
        for effect in effects {
            if let Effect::Send { packet, .. } = effect {
                assert!(packet.len() <= MAX_PACKET_BYTES);
            }
        }
        assert_eq!((node.identity().name.as_str(), node.identity().address), ("a", OWN));
        assert!(node.view().members.len() <= max_members + 1, "the member limit was exceeded");
    }
}

/// Seals bytes as a holder of the key would. The first 16 are the epoch and the counter; the others are the envelope
/// and the payload.
fn seal(bytes: &[u8]) -> Vec<u8> {
    let (numbers, msg) = bytes.split_at(bytes.len().min(16));
    let mut nonce = [0; 24];
    nonce[8..][..numbers.len()].copy_from_slice(numbers);
    let cipher = XChaCha20Poly1305::new(&KEY.into());
    let sealed = cipher.encrypt(XNonce::from_slice(&nonce), Payload { msg, aad: &[VERSION] }).unwrap();
    [&[VERSION][..], &nonce, &sealed].concat()
}
