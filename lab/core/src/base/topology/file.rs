//! The fields of a topology file, each checked by itself.

use std::{collections::BTreeMap, fmt::Display, net::Ipv4Addr};

use ipnetwork::Ipv4Network;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use trellis_model::{
    Quantity,
    duration::{self, Syntax},
    message::shorten,
    names::{check_label_value, check_qualified_name},
};
use trellis_proto::node_config::Role;

use super::{Limits, MAX_DEVICES, Mount, Storage, lines::child};
use crate::Error;

/// Those that the Vagrantfile knows.
const PROVIDERS: [&str; 3] = ["libvirt", "virtualbox", "qemu"];
/// As in `trellis cluster init`.
const CERTIFICATE_SECONDS: std::ops::RangeInclusive<i64> = 10..=10 * 365 * 86_400;

/// A mistake in a field, such as `nodes[1].memory`, or in a flag.
#[derive(Debug, thiserror::Error)]
#[error("{field}{}{why}", if field.is_empty() { "" } else { ": " })]
pub(super) struct Invalid {
    pub field: String,
    why: String,
}

impl Invalid {
    pub fn new(field: impl Into<String>, why: impl Display) -> Self {
        Self { field: field.into(), why: why.to_string() }
    }

    /// For `map_err`.
    pub fn at(field: impl Into<String>) -> impl FnOnce(Error) -> Self {
        move |error| match error {
            Error::Topology(why) => Self::new(field, why),
            other => Self::new(field, other),
        }
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Self::Topology(shorten(invalid))
    }
}

#[derive(Default)]
pub(super) struct File {
    pub name: Option<String>,
    pub subnet: Option<Ipv4Network>,
    pub subnets: Option<u8>,
    pub host_prefix: bool,
    pub control_planes: Option<usize>,
    pub workers: Option<usize>,
    pub pod_cidr: Option<Ipv4Network>,
    pub dual_stack: bool,
    pub certificate_lifetime: Option<String>,
    pub insecure_registries: Vec<String>,
    pub limits: Limits,
    pub mounts: Vec<Mount>,
    pub storage: Option<Storage>,
    pub storage_classes: Vec<String>,
    pub nodes: Vec<FileNode>,
}

#[derive(Default)]
pub(super) struct FileNode {
    pub name: String,
    pub roles: Vec<Role>,
    pub address: Option<Ipv4Addr>,
    pub nat: bool,
    pub devices: usize,
    pub labels: BTreeMap<String, String>,
    pub limits: Limits,
}

impl File {
    pub fn decode(value: Value) -> Result<Self, Invalid> {
        let mut fields = Fields::of(String::new(), value)?;
        let file = Self {
            name: fields.take("name")?,
            subnet: fields.take("subnet")?,
            subnets: fields.count("subnets")?,
            host_prefix: fields.take("host_prefix")?.unwrap_or_default(),
            control_planes: fields.count("control_planes")?,
            workers: fields.count("workers")?,
            pod_cidr: fields.take("pod_cidr")?,
            dual_stack: fields.take("dual_stack")?.unwrap_or_default(),
            certificate_lifetime: fields.take("certificate_lifetime")?,
            insecure_registries: fields.list("insecure_registries", decode)?.unwrap_or_default(),
            limits: fields.machine()?,
            mounts: fields.list("mounts", decode_mount)?.unwrap_or_default(),
            storage: fields.take("storage")?,
            storage_classes: fields.list("storage_classes", decode)?.unwrap_or_default(),
            nodes: fields.list("nodes", FileNode::decode)?.unwrap_or_default(),
        };
        if let Some(provider) = fields.take::<String>("provider")?.filter(|name| !PROVIDERS.contains(&name.as_str())) {
            return Err(Invalid::new("provider", format!("{provider:?} must be one of {}", PROVIDERS.join(", "))));
        }
        if let Some(text) = &file.certificate_lifetime
            && !duration::parse(text, Syntax::CommandLine)
                .is_ok_and(|time| CERTIFICATE_SECONDS.contains(&time.as_secs()))
        {
            return Err(Invalid::new("certificate_lifetime", format!("{text:?} is not a duration from 10s to 3650d")));
        }
        fields.refuse_unknown().map(|()| file)
    }
}

impl FileNode {
    fn decode(path: String, value: Value) -> Result<Self, Invalid> {
        let mut fields = Fields::of(path.clone(), value)?;
        let mut node = Self {
            name: fields.take("name")?.unwrap_or_default(),
            roles: fields.list("roles", decode)?.unwrap_or_else(|| vec![Role::Worker]),
            address: fields.take("address")?,
            nat: fields.take("nat")?.unwrap_or_default(),
            devices: fields.count("devices")?.unwrap_or_default(),
            labels: BTreeMap::new(),
            limits: fields.machine()?,
        };
        if node.devices > MAX_DEVICES {
            return Err(fields.invalid("devices", format!("a node can have at most {MAX_DEVICES} test devices")));
        }
        if node.devices > 0 && !node.roles.contains(&Role::Worker) {
            return Err(fields.invalid("devices", "only a worker can have test devices"));
        }
        for (key, value) in fields.take::<Map<String, Value>>("labels")?.unwrap_or_default() {
            let field = format!("{path}.labels.{key}");
            let value: String = decode(field.clone(), value)?;
            if let Some(problem) = [check_qualified_name(&key), check_label_value(&value)].concat().first() {
                return Err(Invalid::new(field, problem));
            }
            node.labels.insert(key, value);
        }
        fields.refuse_unknown().map(|()| node)
    }
}

fn decode<T: DeserializeOwned>(path: String, value: Value) -> Result<T, Invalid> {
    serde_json::from_value(value).map_err(|error| Invalid::new(path, error))
}

fn decode_mount(path: String, value: Value) -> Result<Mount, Invalid> {
    value.as_str().unwrap_or_default().parse::<Mount>().map_err(|error| Invalid::new(path, error))
}

/// The error of [`parse_memory`].
#[derive(Debug, thiserror::Error)]
#[error("expected a number of MiB, or a size from 1Mi to 4095Ti, such as 512Mi or 2Gi")]
#[non_exhaustive]
pub struct InvalidMemory;

/// Converts a Kubernetes quantity to MiB, rounding up. A number without a unit is in MiB already.
pub fn parse_memory(text: &str) -> Result<u32, InvalidMemory> {
    if text.ends_with(|last: char| last.is_ascii_digit()) {
        return text.parse().ok().filter(|mib| *mib > 0).ok_or(InvalidMemory);
    }
    let bytes = Quantity::parse(text).ok().map(Quantity::bytes).filter(|bytes| *bytes >= 1 << 20);
    bytes.and_then(|bytes| u32::try_from(bytes.unsigned_abs().div_ceil(1 << 20)).ok()).ok_or(InvalidMemory)
}

/// The fields of a mapping that have not been read yet.
struct Fields {
    path: String,
    remaining: Map<String, Value>,
    known: Vec<&'static str>,
}

impl Fields {
    fn of(path: String, value: Value) -> Result<Self, Invalid> {
        let remaining: Option<Map<String, Value>> = decode(path.clone(), value)?;
        Ok(Self { path, remaining: remaining.unwrap_or_default(), known: Vec::new() })
    }

    fn invalid(&self, key: &str, why: impl Display) -> Invalid {
        Invalid::new(child(&self.path, key), why)
    }

    fn take<T: DeserializeOwned>(&mut self, key: &'static str) -> Result<Option<T>, Invalid> {
        self.known.push(key);
        decode(child(&self.path, key), self.remaining.shift_remove(key).unwrap_or_default())
    }

    fn count<T: TryFrom<u64>>(&mut self, key: &'static str) -> Result<Option<T>, Invalid> {
        let Some(value) = self.take::<Value>(key)? else { return Ok(None) };
        let number =
            value.as_u64().ok_or_else(|| self.invalid(key, format!("expected a count such as 1, not {value}")))?;
        T::try_from(number).map(Some).map_err(|_| self.invalid(key, format!("{number} is too large")))
    }

    fn list<T>(
        &mut self,
        key: &'static str,
        item: fn(String, Value) -> Result<T, Invalid>,
    ) -> Result<Option<Vec<T>>, Invalid> {
        let Some(values) = self.take::<Vec<Value>>(key)? else { return Ok(None) };
        let path = child(&self.path, key);
        let items = values.into_iter().enumerate().map(|(index, value)| item(format!("{path}[{index}]"), value));
        items.collect::<Result<_, _>>().map(Some)
    }

    /// Only the Vagrantfile uses `box`. It is checked here so that one file serves both back ends.
    fn machine(&mut self) -> Result<Limits, Invalid> {
        let memory = self.take::<Value>("memory")?.map(|value| match value {
            Value::String(text) => parse_memory(&text),
            other => parse_memory(&other.to_string()),
        });
        let memory_mib = memory.transpose().map_err(|error| self.invalid("memory", error))?;
        let cpus = self.count("cpus")?;
        if cpus == Some(0) {
            return Err(self.invalid("cpus", "must be at least 1"));
        }
        if self.take::<String>("box")?.is_some_and(|name| name.is_empty()) {
            return Err(self.invalid("box", "name a box or omit the field"));
        }
        Ok(Limits { cpus, memory_mib })
    }

    fn refuse_unknown(&self) -> Result<(), Invalid> {
        let Some(key) = self.remaining.keys().next() else { return Ok(()) };
        Err(self.invalid(key, format!("unknown field `{key}`; expected one of {}", self.known.join(", "))))
    }
}
