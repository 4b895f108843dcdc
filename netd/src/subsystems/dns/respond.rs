//! From a query's bytes to its response: validation, alias chasing, EDNS and truncation. Pure.

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinEncodable, BinEncoder};
use rand::seq::SliceRandom;

use super::wire;
use super::zone::{self, Lookup, Zone};

/// The largest UDP message sent or advertised. It needs no fragmentation on any usual link.
pub(crate) const MAX_UDP_BYTES: u16 = 1232;
/// The largest query that is read.
pub(crate) const MAX_QUERY_BYTES: usize = 1232;
/// The most ExternalName Services followed for one query.
const MAX_ALIASES: usize = 8;

/// How a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// The response must fit the client's buffer.
    Udp,
    /// The response may have 65,535 bytes.
    Tcp,
}

/// A question for the node's resolvers, and the key of its cached answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    /// In lower case.
    pub name: Name,
    /// The requested type.
    pub record_type: RecordType,
    /// The client wants DNSSEC records.
    pub dnssec_ok: bool,
    /// The client validates them itself.
    pub checking_disabled: bool,
}

/// What to do with a query.
#[derive(Debug)]
pub enum Outcome {
    /// It is not a query. Answering could make two servers answer each other forever.
    Ignore,
    /// Send this.
    Respond(Response),
    /// Ask the node's resolvers, then [`Response::complete`] this.
    Forward(Response, Question),
}

/// A response that is not encoded yet.
#[derive(Debug)]
pub struct Response {
    message: Message,
    max_bytes: u16,
    /// The query has the AD or the DO bit (RFC 6840, section 5.8).
    wants_authentic_data: bool,
}

impl Response {
    /// Sets the response code.
    pub(crate) fn with_code(mut self, code: ResponseCode) -> Self {
        self.message.metadata.response_code = code;
        self
    }

    /// The name and the result, if the client looked for a server. AAAA queries only accompany those for A.
    pub(super) fn lookup(&self) -> Option<(&Name, ResponseCode)> {
        let query = self.message.queries.first()?;
        let is_lookup = matches!(query.query_type, RecordType::A | RecordType::SRV);
        is_lookup.then_some((&query.name, self.message.metadata.response_code))
    }

    /// Appends the answer of the node's resolvers; without one the result is SERVFAIL.
    pub(crate) fn complete(mut self, upstream: Option<Message>) -> Self {
        // musl ends its search at a failure, before it has tried the name itself.
        if !upstream.as_ref().is_some_and(wire::is_answer) && self.is_cluster_name_with_search_domain() {
            return self.with_code(ResponseCode::NXDomain);
        }
        let Some(upstream) = upstream else { return self.with_code(ResponseCode::ServFail) };
        // The zone is not signed, so an answer that begins with one of its aliases is not authenticated.
        self.message.metadata.authentic_data =
            upstream.authentic_data && self.wants_authentic_data && self.message.answers.is_empty();
        self.message.answers.extend(upstream.answers);
        self.message.authorities = upstream.authorities;
        self.message.additionals = upstream.additionals;
        self.with_code(upstream.metadata.response_code)
    }

    /// Whether the question is like `web.shop.svc.cluster.local.lan`.
    fn is_cluster_name_with_search_domain(&self) -> bool {
        let Some(query) = self.message.queries.first() else { return false };
        let name = query.name.to_lowercase().to_ascii();
        name.trim_end_matches('.').contains(&format!(".{}.", zone::DOMAIN))
    }

    /// Replaces the contents of `out`. If records do not fit, the additional section goes first, without the TC bit.
    pub(crate) fn encode(mut self, out: &mut Vec<u8>) {
        loop {
            out.clear();
            let mut encoder = BinEncoder::new(out);
            encoder.set_max_size(self.max_bytes);
            let encoded = self.message.emit(&mut encoder).is_ok();
            let is_truncated = out.get(2).is_some_and(|flags| flags & 0x02 != 0);
            if encoded && is_truncated && !self.message.additionals.is_empty() {
                self.message.additionals.clear();
            } else if encoded || self.message.take_all_sections().count() == 0 {
                return;
            } else {
                // A record of the node's resolvers cannot be encoded again.
                self.message.metadata.response_code = ResponseCode::ServFail;
            }
        }
    }
}

/// Answers a query as far as the zone can. A client that is not `allowed` learns nothing.
pub(crate) fn respond(zone: &Zone, bytes: &[u8], transport: Transport, allowed: bool) -> Outcome {
    let Ok(header) = Header::from_bytes(bytes) else { return Outcome::Ignore };
    if header.message_type != MessageType::Query {
        return Outcome::Ignore;
    }
    let mut message = Message::response(header.id, header.op_code);
    message.metadata = Metadata::response_from_request(&header.metadata);
    message.metadata.recursion_available = allowed;
    let mut response = Response { message, max_bytes: u16::MAX, wants_authentic_data: header.authentic_data };
    let fail = |response: Response, code| Outcome::Respond(response.with_code(code));
    if header.op_code != OpCode::Query {
        return fail(response, ResponseCode::NotImp);
    }
    let is_plausible = header.counts.queries == 1 && bytes.len() <= MAX_QUERY_BYTES;
    let Some(request) = is_plausible.then(|| Message::from_vec(bytes).ok()).flatten() else {
        return fail(response, ResponseCode::FormErr);
    };
    if transport == Transport::Udp {
        response.max_bytes = request.max_payload().clamp(512, MAX_UDP_BYTES);
    }
    let dnssec_ok = request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
    response.wants_authentic_data |= dnssec_ok;
    response.message.edns = request.edns.as_ref().map(|_| edns(dnssec_ok));
    let edns_version = request.version();
    response.message.queries = request.queries;
    let Some(query) = response.message.queries.first() else { return fail(response, ResponseCode::FormErr) };
    let is_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if !allowed || is_transfer || query.query_class != DNSClass::IN {
        return fail(response, ResponseCode::Refused);
    }
    if edns_version != 0 {
        return fail(response, ResponseCode::BADVERS);
    }
    let (name, record_type) = (query.name.clone(), query.query_type);
    match resolve(zone, name, record_type, &mut response.message) {
        None => Outcome::Respond(response),
        Some(name) => {
            let checking_disabled = header.checking_disabled;
            Outcome::Forward(
                response,
                Question { name: name.to_lowercase(), record_type, dnssec_ok, checking_disabled },
            )
        }
    }
}

/// The OPT record of this server.
pub(crate) fn edns(dnssec_ok: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(MAX_UDP_BYTES).set_dnssec_ok(dnssec_ok);
    edns
}

/// Fills in `message` from the zone. Returns the name that is left for the node's resolvers, if any.
fn resolve(zone: &Zone, mut name: Name, record_type: RecordType, message: &mut Message) -> Option<Name> {
    for _ in 0..=MAX_ALIASES {
        let lookup = zone.lookup(&name, record_type);
        message.metadata.authoritative |= !matches!(lookup, Lookup::Outside);
        match lookup {
            Lookup::Outside => return Some(name),
            Lookup::Alias(target) => {
                message.answers.push(zone::alias(&name, &target));
                if !matches!(record_type, RecordType::CNAME | RecordType::ANY) {
                    name = target;
                    continue;
                }
            }
            Lookup::Found { answers, .. } if answers.is_empty() => message.authorities.push(zone.soa(&name)),
            Lookup::Found { mut answers, additionals } => {
                if matches!(record_type, RecordType::A | RecordType::AAAA) && answers.len() > 1 {
                    // Most clients use the first address only.
                    answers.shuffle(&mut rand::rng());
                }
                message.answers.append(&mut answers);
                message.additionals = additionals;
            }
            Lookup::NoSuchName => {
                message.metadata.response_code = ResponseCode::NXDomain;
                message.authorities.push(zone.soa(&name));
            }
        }
        return None;
    }
    message.answers.clear();
    message.metadata.response_code = ResponseCode::ServFail;
    None
}
