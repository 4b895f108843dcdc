//! The fields of HTTP and DNS faults, and `from`.

use std::{fmt, ops::Range};

use serde::Deserialize;
use toml::Spanned;

use super::{
    Action, FaultKind, Reader,
    fields::{self, Invalid},
    ports::PortFields,
    span,
};
use crate::{
    Result,
    fault::{
        calls::{DnsAnswer, DnsFault, Failure, HttpFault},
        state::WHOLE,
    },
    objects::Workload,
    scenario::{
        Target,
        source::{Source, Time},
    },
};

const MAX_ITEMS: usize = 32;
const MAX_TEXT_BYTES: usize = 1024;

/// Stands for all matching Pods, also those that start later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    Workload(Workload),
    /// `selector` is a name, or `KEY=VALUE` labels.
    Pods {
        namespace: String,
        selector: String,
    },
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Workload(workload) => workload.fmt(f),
            Self::Pods { namespace, selector } => write!(f, "{namespace}/{selector}"),
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
pub(super) enum Strings {
    One(String),
    Many(Vec<String>),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "grpc_status must be a number or a name")]
enum GrpcStatus {
    Number(i64),
    Name(String),
}

impl GrpcStatus {
    fn code(&self) -> Option<u8> {
        (1..=16_u8).find(|code| match self {
            Self::Number(number) => *number == i64::from(*code),
            Self::Name(name) => {
                format!("{:?}", tonic::Code::from(i32::from(*code))).eq_ignore_ascii_case(&name.replace(['_', '-'], ""))
            }
        })
    }
}

/// Of the kinds that can be limited to some callers.
#[derive(Default, Deserialize)]
pub(super) struct CallerFields {
    pub from: Option<Spanned<Strings>>,
    pub required: Option<Spanned<bool>>,
}

impl CallerFields {
    pub fn read(kind: FaultKind, reader: &mut Reader<'_>) -> Result<Self> {
        use FaultKind::{Bandwidth, Delay, DnsFailure, Http, Loss, Reset};
        match kind {
            Bandwidth | Delay | DnsFailure | Http | Loss | Reset => reader.read(),
            _ => Ok(Self::default()),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HttpFields {
    path: Option<Spanned<String>>,
    method: Option<Spanned<String>>,
    percent: Option<Spanned<f64>>,
    delay: Option<Spanned<Time>>,
    status: Option<Spanned<i64>>,
    grpc_status: Option<Spanned<GrpcStatus>>,
    abort: bool,
    replies_only: bool,
}

#[derive(Deserialize)]
pub(super) struct DnsFields {
    names: Option<Spanned<Strings>>,
    answer: Option<DnsAnswer>,
}

impl Source<'_> {
    pub(super) fn callers(&self, fields: &CallerFields) -> Result<Vec<Caller>> {
        self.strings(fields.from.as_ref(), caller)
    }

    pub(super) fn http_action(&self, reader: &mut Reader<'_>) -> Result<Action> {
        let ports: PortFields = reader.read()?;
        let fields: HttpFields = reader.read()?;
        let whole = reader.span.clone();
        if ports.service.is_none() {
            return Err(self.error(whole, "this fault needs `service`"));
        }
        let fault = HttpFault {
            path: fields.path.as_ref().map(|text| self.field(text, path)).transpose()?,
            method: fields.method.as_ref().map(|text| self.field(text, method)).transpose()?,
            share: fields.percent.as_ref().map_or(Ok(WHOLE), |percent| self.share(percent))?,
            delay: fields.delay.as_ref().map(|delay| self.delay(delay)).transpose()?,
            failure: self.http_failure(&fields, whole.clone())?,
            replies_only: fields.replies_only,
        };
        if fault.delay.is_none() && fault.failure.is_none() {
            return Err(self.error(whole, "this fault needs `status`, `grpc_status`, `delay` or `abort = true`"));
        }
        Ok(Action::Http { fault, scope: self.port_scope(ports, whole)? })
    }

    fn http_failure(&self, fields: &HttpFields, fault: Range<usize>) -> Result<Option<Failure>> {
        match (&fields.status, &fields.grpc_status, fields.abort) {
            (None, None, abort) => Ok(abort.then_some(Failure::Abort)),
            (Some(status), None, false) => match u16::try_from(*status.get_ref()) {
                Ok(status @ 200..600) => Ok(Some(Failure::Status(status))),
                _ => Err(self.error(status.span(), "status must be from 200 to 599")),
            },
            (None, Some(status), false) => {
                let why = "grpc_status must be from 1 to 16, or a name such as \"unavailable\"";
                Ok(Some(Failure::GrpcStatus(status.get_ref().code().ok_or_else(|| self.error(status.span(), why))?)))
            }
            _ => Err(self.error(fault, "this fault takes only one of `status`, `grpc_status` and `abort`")),
        }
    }

    pub(super) fn dns_action(&self, fields: &DnsFields, callers: &CallerFields) -> Result<Action> {
        if callers.from.is_none() && fields.names.is_none() && fields.answer.is_none() {
            self.forbid(span(&callers.required), "`required` needs `from`, `names` or `answer`")?;
            return Ok(Action::DnsFailure);
        }
        let names = self.strings(fields.names.as_ref(), dns_name)?;
        Ok(Action::Dns(DnsFault { names, answer: fields.answer.unwrap_or(DnsAnswer::Timeout) }))
    }

    fn strings<T>(&self, field: Option<&Spanned<Strings>>, parse: fn(&str) -> Result<T, Invalid>) -> Result<Vec<T>> {
        let Some(field) = field else { return Ok(Vec::new()) };
        let texts = match field.get_ref() {
            Strings::One(text) => std::slice::from_ref(text),
            Strings::Many(texts) => texts.as_slice(),
        };
        if !(1..=MAX_ITEMS).contains(&texts.len()) {
            return Err(self.error(field.span(), format!("the list must have from 1 to {MAX_ITEMS} items")));
        }
        texts.iter().map(|text| parse(text).map_err(|invalid| self.error(field.span(), invalid.to_string()))).collect()
    }
}

fn caller(text: &str) -> Result<Caller, Invalid> {
    if let Ok(workload) = fields::workload(text) {
        return Ok(Caller::Workload(workload));
    }
    let target = Target::try_from(format!("pod:{}", text.strip_prefix("pod:").unwrap_or(text)));
    let Ok(Target::Pod { namespace, selector }) = target else { return Err(Invalid::Caller) };
    let names_other_kind = selector.contains('/') && !selector.contains('=');
    if names_other_kind || text.len() > MAX_TEXT_BYTES {
        return Err(Invalid::Caller);
    }
    Ok(Caller::Pods { namespace, selector })
}

fn path(text: &str) -> Result<String, Invalid> {
    let is_allowed = |c: char| c.is_ascii_graphic() && !matches!(c, '?' | '#');
    let is_valid = text.starts_with(['/', '*']) && text.len() <= MAX_TEXT_BYTES && text.chars().all(is_allowed);
    if is_valid { Ok(text.to_owned()) } else { Err(Invalid::Path) }
}

fn method(text: &str) -> Result<String, Invalid> {
    let is_valid = (3..=20).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphabetic());
    if is_valid { Ok(text.to_ascii_uppercase()) } else { Err(Invalid::Method) }
}

fn dns_name(text: &str) -> Result<String, Invalid> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '*');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.chars().all(is_allowed);
    if name.len() <= 253 && name.split('.').all(is_label) {
        Ok(name.to_ascii_lowercase())
    } else {
        Err(Invalid::DnsName)
    }
}
