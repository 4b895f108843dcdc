//! The `format` of strings in schemas, and the parsers that CEL shares with it.

#[cfg(test)]
mod tests;
pub mod time;
pub mod url;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use trellis_model::names;

/// Whether a text has a format.
pub type Check = fn(&str) -> bool;

/// The check for a format. An unknown format has none, as in Kubernetes.
pub fn check_for(format: &str) -> Option<Check> {
    let check: Check = match format.replace('-', "").as_str() {
        "bsonobjectid" => |text| is_hex(text, 24),
        "byte" => |text| !text.is_empty() && decode_base64(text).is_some(),
        "cidr" => is_cidr,
        "creditcard" => is_credit_card,
        "date" => |text| time::parse_date(text).is_some(),
        "datetime" => |text| time::parse_date_time(text).is_some(),
        "duration" => |text| time::parse_schema_duration(text).is_some(),
        "email" => is_email,
        "hexcolor" => |text| [3, 6].into_iter().any(|digits| is_hex(text.strip_prefix('#').unwrap_or(text), digits)),
        "hostname" => is_hostname,
        "ipv4" => |text| text.contains('.') && parse_ip(text).is_some(),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10,
        "isbn13" => is_isbn13,
        "k8slongname" => |text| names::check_dns1123_subdomain(text).is_empty(),
        "k8sshortname" => |text| names::check_dns1123_label(text).is_empty(),
        "mac" => is_mac,
        "rgbcolor" => is_rgb_color,
        "ssn" => is_ssn,
        "uri" => |text| url::Url::parse(text).is_ok(),
        "uuid" => |text| uuid_digits(text).is_some(),
        "uuid3" => |text| uuid_digits(text).is_some_and(|digits| digits[12] == b'3'),
        "uuid4" => |text| uuid_digits(text).is_some_and(|digits| digits[12] == b'4' && b"89ab".contains(&digits[16])),
        "uuid5" => |text| uuid_digits(text).is_some_and(|digits| digits[12] == b'5' && b"89ab".contains(&digits[16])),
        _ => return None,
    };
    Some(check)
}

pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LIKE_GO: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    LIKE_GO.decode(text).ok()
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A number of ASCII digits only: `parse` alone also takes a sign.
pub(crate) fn decimal<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// Schemas allow leading zeros in an IPv4 address.
fn parse_ip(text: &str) -> Option<IpAddr> {
    if text.contains(':') {
        return text.parse().ok();
    }
    let octets: Vec<u8> = text.splitn(5, '.').map(decimal).collect::<Option<_>>()?;
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(octets).ok()?).into())
}

fn is_cidr(text: &str) -> bool {
    text.split_once('/').is_some_and(|(address, bits)| match (parse_ip(address), decimal::<u8>(bits)) {
        (Some(IpAddr::V4(_)), Some(bits)) => bits <= 32,
        (Some(IpAddr::V6(_)), Some(bits)) => bits <= 128,
        _ => false,
    })
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, digits)| {
        text.split(separator).all(|group| is_hex(group, digits))
            && [6, 8, 20].contains(&(text.split(separator).count() * digits / 2))
    })
}

/// The 32 digits in lower case. Each hyphen is optional.
fn uuid_digits(text: &str) -> Option<Vec<u8>> {
    let (mut digits, mut rest) = (Vec::new(), text);
    for length in [8, 4, 4, 4, 12] {
        if !digits.is_empty() {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let (group, after) = rest.split_at_checked(length).filter(|(group, _)| is_hex(group, length))?;
        digits.extend(group.to_ascii_lowercase().bytes());
        rest = after;
    }
    rest.is_empty().then_some(digits)
}

fn is_hostname(text: &str) -> bool {
    let is_symbol = |c: char| "$+<=>^`|~".contains(c) || !(c.is_ascii() || c.is_whitespace() || c.is_control());
    let is_member = |c: char| c.is_ascii_alphanumeric() || is_symbol(c);
    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }
    let Some((labels, top)) = text.rsplit_once('.') else {
        // In a single label, only the second character may be a hyphen.
        return !text.is_empty() && text.chars().enumerate().all(|(i, c)| is_member(c) || (i == 1 && c == '-'));
    };
    let is_label = |label: &str| {
        label.starts_with(is_member) && label.ends_with(is_member) && label.chars().all(|c| is_member(c) || c == '-')
    };
    labels.split('.').all(is_label) && top.chars().count() >= 2 && top.chars().all(char::is_alphabetic)
}

/// `user@domain` or `Name <user@domain>`.
fn is_email(text: &str) -> bool {
    let text = text.trim();
    let address = text.strip_suffix('>').and_then(|text| text.rsplit_once('<')).map_or(text, |(_, address)| address);
    let is_atom_char = |c: char| !c.is_ascii() || (c.is_ascii_graphic() && !r#"()<>[]:;@\,""#.contains(c));
    let is_dot_atom = |text: &str| text.split('.').all(|atom| !atom.is_empty() && atom.chars().all(is_atom_char));
    let is_enclosed = |text: &str, open, close| text.len() > 2 && text.starts_with(open) && text.ends_with(close);
    address.rsplit_once('@').is_some_and(|(user, domain)| {
        (is_dot_atom(user) || is_enclosed(user, '"', '"')) && (is_dot_atom(domain) || is_enclosed(domain, '[', ']'))
    })
}

/// The digits of an ISBN, where a final `X` is 10.
fn isbn_digits(text: &str, count: usize) -> Option<Vec<u32>> {
    let chars = text.chars().filter(|c| *c != '-' && !c.is_ascii_whitespace()).take(count + 1).enumerate();
    let digit = |(i, c): (usize, char)| if c == 'X' && i == 9 && count == 10 { Some(10) } else { c.to_digit(10) };
    chars.map(digit).collect::<Option<Vec<u32>>>().filter(|digits| digits.len() == count)
}

fn is_isbn10(text: &str) -> bool {
    let checksum = |digits: Vec<u32>| digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum::<u32>();
    isbn_digits(text, 10).is_some_and(|digits| checksum(digits).is_multiple_of(11))
}

fn is_isbn13(text: &str) -> bool {
    let checksum =
        |digits: Vec<u32>| digits.iter().zip([1, 3].iter().cycle()).map(|(d, weight)| d * weight).sum::<u32>();
    isbn_digits(text, 13).is_some_and(|digits| checksum(digits).is_multiple_of(10))
}

fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).take(20).collect();
    let has_issuer = matches!(
        (digits.as_slice(), digits.len()),
        ([4, ..], 13 | 16)
            | ([5, 1..=5, ..] | [6, 0, 1, 1, ..] | [6, 5, ..] | [3, 5, ..], 16)
            | ([3, 4 | 7, ..] | [2, 1, 3, 1, ..] | [1, 8, 0, 0, ..], 15)
            | ([3, 0, 0..=5, ..] | [3, 6 | 8, ..], 14)
    );
    let luhn = |(i, digit): (usize, &u32)| if i % 2 == 0 { *digit } else { digit * 2 % 10 + digit / 5 };
    has_issuer && digits.iter().rev().enumerate().map(luhn).sum::<u32>().is_multiple_of(10)
}

fn is_ssn(text: &str) -> bool {
    let fits = |(i, byte): (usize, u8)| if i == 3 || i == 6 { b"- ".contains(&byte) } else { byte.is_ascii_digit() };
    text.len() == 11 && text.bytes().enumerate().all(fits)
}

fn is_rgb_color(text: &str) -> bool {
    let is_level = |level: &str| decimal::<u8>(level).is_some() && (level == "0" || !level.starts_with('0'));
    let levels = text.strip_prefix("rgb(").and_then(|text| text.strip_suffix(')'));
    levels.is_some_and(|levels| levels.split(',').count() == 3 && levels.split(',').map(str::trim).all(is_level))
}
