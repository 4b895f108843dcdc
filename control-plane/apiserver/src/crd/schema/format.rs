//! The `format` of strings.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use k8s_openapi::jiff::{Timestamp, civil};
use trellis_model::names;

/// Whether the text has the format. An unknown format accepts everything, as in Kubernetes.
pub(super) fn is_valid(format: &str, text: &str) -> bool {
    match format {
        "byte" => base64::engine::general_purpose::STANDARD.decode(text).is_ok(),
        "date" => text.len() == 10 && text.parse::<civil::Date>().is_ok(),
        "date-time" | "datetime" => text.contains(['T', 't']) && text.parse::<Timestamp>().is_ok(),
        "duration" => is_duration(text),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => text.split_once('/').is_some_and(|(address, bits)| match (address.parse(), bits.parse::<u8>()) {
            (Ok(IpAddr::V4(_)), Ok(bits)) => bits <= 32,
            (Ok(IpAddr::V6(_)), Ok(bits)) => bits <= 128,
            _ => false,
        }),
        "mac" => {
            let octets: Vec<&str> = text.split([':', '-']).collect();
            [6, 8, 20].contains(&octets.len()) && octets.iter().all(|octet| is_hex(octet, 2))
        }
        "uuid" | "uuid3" | "uuid4" | "uuid5" => {
            let digits = text.replace('-', "");
            is_hex(&digits, 32) && digits[12..].starts_with(&format["uuid".len()..])
        }
        "uri" => text.starts_with('/') || url::Url::parse(text).is_ok(),
        "email" => text.rsplit_once('@').is_some_and(|(user, domain)| !user.is_empty() && !domain.is_empty()),
        "hostname" => names::check_dns1123_subdomain(&text.to_ascii_lowercase()).is_empty(),
        "k8s-short-name" => names::check_dns1123_label(text).is_empty(),
        "k8s-long-name" => names::check_dns1123_subdomain(text).is_empty(),
        _ => true,
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Numbers with units, such as `1h30m` or `2d`.
fn is_duration(text: &str) -> bool {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let text = text.strip_prefix(['-', '+']).unwrap_or(text);
    let mut units = text.split(is_numeric).filter(|unit| !unit.is_empty());
    text == "0"
        || (text.starts_with(is_numeric)
            && !text.ends_with(is_numeric)
            && units.all(|unit| ["ns", "us", "µs", "ms", "s", "m", "h", "d", "w"].contains(&unit.trim())))
}
