//! The map in which the kernel remembers each client's endpoint, for `sessionAffinity: ClientIP`. Pure.
//!
//! | | Key | Value |
//! |---|---|---|
//! | IPv4 | The client and the frontend | The endpoint's address and port |
//! | IPv6 | A hash of the client and the endpoint's port, and the frontend | The endpoint's address |
//!
//! IPv6 differs because nft 1.0.6 aborts on a rule that updates a map if a part of the key or the value starts after the
//! first 16 bytes. A saved firewall would then not load. Two clients with the same hash merely share an endpoint.

use std::collections::BTreeSet;

use super::frontends::{Action, Frontend, Target};
use crate::kernel::family::{Address, Socket};
use crate::kernel::table::{Contents, Element, Expr, Field, Set, Type, Value, short_hash};

pub(super) const MAP: &str = "affinity";
/// The most client and frontend pairs that are remembered. Further ones are balanced without affinity.
const MAX_ENTRIES: u32 = 65_536;

pub(super) fn map<A: Address>() -> Set {
    if A::IS_IPV6 {
        let key = &[Type::Number, Type::Protocol, Type::Port, Type::Address];
        Set::new(MAP, key, Contents::Dynamic(&[Type::Address], MAX_ENTRIES))
    } else {
        let key = &[Type::Address, Type::Address, Type::Protocol, Type::Port];
        Set::new(MAP, key, Contents::Dynamic(&[Type::Address, Type::Port], MAX_ENTRIES))
    }
}

/// The ports of a frontend's endpoints, each of which has its own rules. Empty for IPv4.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ports(BTreeSet<u16>);

impl Ports {
    pub(super) fn of<A: Address>(target: &Target<A>) -> Self {
        let mut ports = BTreeSet::new();
        for action in [&target.any, &target.internal] {
            if A::IS_IPV6
                && let Some(Action::Forward(endpoints)) = action
            {
                ports.extend(endpoints.iter().map(Socket::port));
            }
        }
        Self(ports)
    }

    /// For the names of the chains that have those rules.
    pub(super) fn suffix(&self) -> String {
        if self.0.is_empty() { String::new() } else { format!("-{}", short_hash(&format!("{:?}", self.0))) }
    }
}

/// The rules that send a known client to its endpoint.
pub(super) fn recall<A: Address>(ports: &Ports) -> Vec<Vec<Expr<A>>> {
    if !A::IS_IPV6 {
        return vec![vec![Expr::Dnat(vec![Field::Source, Field::Destination, Field::Protocol, Field::Port], MAP)]];
    }
    let key = |port: u16| vec![Field::SourceHash(port.into()), Field::Protocol, Field::Port, Field::Destination];
    ports.0.iter().map(|port| vec![Expr::DnatToPort(key(*port), MAP, *port)]).collect()
}

/// The rules that record a translated connection. Each must follow a match of the protocol.
pub(super) fn remember<A: Address>(ports: &Ports, seconds: u32) -> Vec<Vec<Expr<A>>> {
    use Field::{OriginalDestination, OriginalPort, Protocol, Source, SourceHash};
    if !A::IS_IPV6 {
        let key = vec![Source, OriginalDestination, Protocol, OriginalPort];
        return vec![vec![Expr::RememberDestination(key, MAP, seconds)]];
    }
    let key = |port: u16| vec![SourceHash(port.into()), Protocol, OriginalPort, OriginalDestination];
    ports.0.iter().map(|port| vec![Expr::ReplyPortIs(*port), Expr::RememberAddress(key(*port), MAP, seconds)]).collect()
}

/// What an element of the map says.
pub(super) struct Entry<A: Address> {
    pub(super) client: Option<A>,
    pub(super) frontend: Frontend<A>,
    address: A,
    port: Option<u16>,
}

impl<A: Address> Entry<A> {
    pub(super) fn decode(element: &Element) -> Option<Self> {
        let Value::Data(data) = &element.value else { return None };
        let (address, port) = data.split_at_checked(A::BYTES)?;
        let (client, frontend) = element.key.split_at_checked(4)?;
        let frontend = if A::IS_IPV6 {
            let (protocol_and_port, address) = frontend.split_at_checked(8)?;
            Frontend::decode(&[address, protocol_and_port].concat())
        } else {
            Frontend::decode(frontend)
        };
        Some(Self {
            client: A::from_bytes(client),
            frontend: frontend?,
            address: A::from_bytes(address)?,
            port: port.first_chunk().copied().map(u16::from_be_bytes),
        })
    }

    pub(super) fn leads_to(&self, endpoint: A::Socket) -> bool {
        self.address == *endpoint.ip() && self.port.is_none_or(|port| port == endpoint.port())
    }
}
