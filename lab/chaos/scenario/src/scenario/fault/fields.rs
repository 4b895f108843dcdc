//! The values of fields that only some kinds of fault have.

use std::{ops::RangeInclusive, time::Duration};

use toml::Spanned;

use super::is_label;
use crate::{
    Result,
    fault::state::parse_percent,
    objects::Workload,
    scenario::{
        parse_duration,
        source::{Source, Time},
    },
};

const MAX_IMAGE_BYTES: usize = 512;
const SIZES: RangeInclusive<u64> = 1 << 20..=64 << 30;

#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error("size must be a whole number of Mi or Gi, from 1Mi to 64Gi")]
    Size,
    #[error("offset must be from 1s to 1h, with an optional sign, such as -30s")]
    Offset,
    #[error("workload must be [NAMESPACE/]KIND/NAME, where KIND is deployment, statefulset or daemonset")]
    Workload,
    #[error("image must be a reference of up to 512 characters, such as registry.example/db:2")]
    Image,
    #[error("service must be [NAMESPACE/]NAME")]
    Service,
    #[error("rate must be a whole number of kbit, mbit or gbit, from 8kbit to 1gbit")]
    Rate,
    #[error("from must be [NAMESPACE/]KEY=VALUE, [NAMESPACE/]POD, or a workload such as shop/deployment/web")]
    Caller,
    #[error("path must start with / or *, and have up to 1024 ASCII characters without spaces or a query")]
    Path,
    #[error("method must be an HTTP method such as POST; select a gRPC method with path = \"/PACKAGE.SERVICE/METHOD\"")]
    Method,
    #[error("names must be DNS names such as db, db.shop or *.example.com")]
    DnsName,
}

impl Source<'_> {
    pub(super) fn field<T>(&self, text: &Spanned<String>, parse: fn(&str) -> Result<T, Invalid>) -> Result<T> {
        parse(text.get_ref()).map_err(|invalid| self.error(text.span(), invalid.to_string()))
    }

    /// In hundredths of a percent.
    pub(super) fn share(&self, percent: &Spanned<f64>) -> Result<u32> {
        let share = parse_percent(&percent.get_ref().to_string()).ok().filter(|share| *share > 0);
        share.ok_or_else(|| self.error(percent.span(), "percent must be from 0.01 to 100, with at most two decimals"))
    }

    pub(super) fn delay(&self, delay: &Spanned<Time>) -> Result<Duration> {
        if !(1..=60_000).contains(&delay.get_ref().0.as_millis()) {
            return Err(self.error(delay.span(), "delay must be from 1ms to 60s"));
        }
        Ok(delay.get_ref().0)
    }

    pub(super) fn label(&self, name: &str, field: &Option<Spanned<String>>) -> Result<Option<String>> {
        let why = format!("{name} must be 1 to 63 lowercase letters, digits and dashes");
        self.validated(field, |label| is_label(label), why)
    }
}

/// In bytes.
pub(super) fn size(text: &str) -> Result<u64, Invalid> {
    let (number, unit) = match text.strip_suffix("Gi") {
        Some(number) => (number, 1 << 30),
        None => (text.strip_suffix("Mi").ok_or(Invalid::Size)?, 1 << 20),
    };
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    bytes.filter(|bytes| SIZES.contains(bytes)).ok_or(Invalid::Size)
}

/// In milliseconds.
pub(super) fn offset(text: &str) -> Result<i64, Invalid> {
    let length = parse_duration(text.strip_prefix(['+', '-']).unwrap_or(text)).map_err(|_| Invalid::Offset)?;
    let millis = i64::try_from(length.as_millis()).ok().filter(|millis| *millis >= 1000).ok_or(Invalid::Offset)?;
    Ok(if text.starts_with('-') { -millis } else { millis })
}

pub(super) fn image(text: &str) -> Result<String, Invalid> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    let is_valid = (1..=MAX_IMAGE_BYTES).contains(&text.len()) && text.chars().all(is_allowed);
    if is_valid { Ok(text.to_owned()) } else { Err(Invalid::Image) }
}

pub(super) fn workload(text: &str) -> Result<Workload, Invalid> {
    let (namespace, kind, name) = match text.split('/').collect::<Vec<_>>()[..] {
        [kind, name] => ("default", kind, name),
        [namespace, kind, name] => (namespace, kind, name),
        _ => return Err(Invalid::Workload),
    };
    let kind = ["Deployment", "StatefulSet", "DaemonSet"].into_iter().find(|known| known.eq_ignore_ascii_case(kind));
    if !is_label(namespace) || name.len() > 253 || !name.split('.').all(is_label) {
        return Err(Invalid::Workload);
    }
    Ok(Workload::new(kind.ok_or(Invalid::Workload)?, namespace, name))
}
