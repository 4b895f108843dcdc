//! Decodes resolvers' responses without interpreting their records. Pure.
//!
//! A full decoder rejects a message for one record that it finds odd, and encodes others differently than they were
//! signed. Here the data of a record stays opaque, except for names that may point into the rest of the message.

use std::io;

use hickory_proto::op::{Header, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, Restrict};

/// A leading field of a record's data.
#[derive(Clone, Copy)]
enum Field {
    Bytes(usize),
    /// A length and that many bytes.
    Text,
    Name,
}

/// The fields up to the last name, for the types whose names a sender may have compressed (RFC 3597, section 4).
fn layout(record_type: RecordType) -> &'static [Field] {
    use Field::{Bytes, Name, Text};
    match u16::from(record_type) {
        // MD, MF, MB, MG, MR, NXT, DNAME
        3 | 4 | 7..=9 | 30 | 39 => &[Name],
        // MINFO, RP
        14 | 17 => &[Name, Name],
        // AFSDB, RT, KX
        18 | 21 | 36 => &[Bytes(2), Name],
        // SIG
        24 => &[Bytes(18), Name],
        // PX
        26 => &[Bytes(2), Name, Name],
        // SRV
        33 => &[Bytes(6), Name],
        // NAPTR
        35 => &[Bytes(4), Text, Text, Text, Name],
        _ => &[],
    }
}

/// Whether the response says what the name has, or that it does not exist, rather than reporting an error.
pub(crate) fn is_answer(response: &Message) -> bool {
    matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// A message with the length prefix of DNS over TCP.
pub(crate) fn framed(message: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes(), message].concat())
}

/// The header and the question, whatever follows them.
pub(crate) fn decode_question(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let header = Header::read(&mut decoder).ok()?;
    question(&header, &mut decoder)
}

/// The whole message without its OPT record; `None` if it is cut off or malformed.
pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let header = Header::read(&mut decoder).ok()?;
    let mut message = question(&header, &mut decoder)?;
    let mut section = |count: u16| (0..count).map(|_| record(&mut decoder)).collect::<Option<Vec<_>>>();
    message.answers = section(header.counts.answers)?;
    message.authorities = section(header.counts.authorities)?;
    message.additionals = section(header.counts.additionals)?;
    for section in [&mut message.answers, &mut message.authorities, &mut message.additionals] {
        // An extended response code, in the first byte of the TTL, is an error between this server and the resolver.
        if section.iter().any(|record| record.record_type() == RecordType::OPT && record.ttl >> 24 != 0) {
            message.metadata.response_code = ResponseCode::ServFail;
        }
        section.retain(|record| !matches!(record.record_type(), RecordType::OPT | RecordType::TSIG));
    }
    Some(message)
}

fn question(header: &Header, decoder: &mut BinDecoder<'_>) -> Option<Message> {
    let mut message = Message::response(header.id, header.op_code);
    message.metadata = header.metadata;
    message.queries = (0..header.counts.queries).map(|_| Query::read(decoder).ok()).collect::<Option<_>>()?;
    Some(message)
}

fn record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    let name = Name::read(decoder).ok()?;
    let record_type = RecordType::from(decoder.read_u16().ok()?.unverified());
    let class = DNSClass::from(decoder.read_u16().ok()?.unverified());
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = decoder.read_u16().ok()?.unverified();
    let mut at_data = decoder.clone(u16::try_from(decoder.index()).ok()?);
    decoder.read_slice(length.into()).ok()?;
    let data = match record_type {
        _ if length == 0 => RData::Unknown { code: record_type, rdata: NULL::new() },
        // These hold only names and numbers. Decoded, they are compressed again, and the cache can read the SOA.
        RecordType::CNAME | RecordType::NS | RecordType::PTR | RecordType::MX | RecordType::SOA => {
            RData::read(&mut at_data, record_type, Restrict::new(length)).ok()?
        }
        _ => {
            let data = expand(&mut at_data, layout(record_type), decoder.index())?;
            RData::Unknown { code: record_type, rdata: NULL::with(data) }
        }
    };
    let mut record = Record::from_rdata(name, ttl, data);
    record.dns_class = class;
    Some(record)
}

/// The bytes up to the offset `end`, with the names among `fields` uncompressed.
fn expand(decoder: &mut BinDecoder<'_>, fields: &[Field], end: usize) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let copy = |decoder: &mut BinDecoder<'_>, length| Some(decoder.read_slice(length).ok()?.unverified().to_vec());
    for field in fields {
        match field {
            Field::Bytes(length) => data.extend(copy(decoder, *length)?),
            Field::Text => {
                let length = usize::from(decoder.peek()?.unverified());
                data.extend(copy(decoder, 1 + length)?);
            }
            Field::Name => {
                for label in Name::read(decoder).ok()?.iter() {
                    data.push(u8::try_from(label.len()).ok()?);
                    data.extend(label);
                }
                data.push(0);
            }
        }
    }
    let rest = end.checked_sub(decoder.index())?;
    data.extend(copy(decoder, rest)?);
    Some(data)
}
