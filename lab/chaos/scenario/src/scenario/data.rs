//! The `[[data]]` table.

pub(super) mod hook;
pub(super) mod preset;
pub(super) mod url;
mod workload;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use serde::Deserialize;
use toml::Spanned;
pub use trellis_lab_history::guarantee::Model;

use self::{
    preset::{PresetKind, PresetOptions, QueueType, ReadConcern, SqlIsolation, WriteConcern, alternatives},
    workload::Workload,
};
use super::{
    Consistency, Delivery, Isolation, MessageOrder, Variable,
    source::{Source, Time, is_label, span, time_or, value},
    values::check_command,
};
use crate::{
    Result,
    topology::{Options, Topology},
};

pub const MAX_DATA_CHECKS: usize = 8;
pub const MAX_NAME_CHARS: usize = 63;
/// The commands become one argument of a container, which Linux limits to 128 KiB.
const MAX_COMMAND_BYTES: usize = 8 << 10;
/// AMQP allows no longer name.
const MAX_DATABASE_BYTES: usize = 255;
const MAX_CLIENTS: u32 = 32;
const DEFAULT_CLIENTS: u32 = 2;
const MAX_RATE: u32 = 100_000;
const DEFAULT_RATE: u32 = 200;
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_INTERVAL: Duration = Duration::from_millis(250);
const DEFAULT_READ_INTERVAL: Duration = Duration::from_millis(500);
const MIN_READ_INTERVAL: Duration = Duration::from_millis(100);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
/// mongosh takes seconds to start.
const DEFAULT_MONGODB_TIMEOUT: Duration = Duration::from_secs(15);
/// Commands may address a former primary, which can take this long to step down after healing.
const DEFAULT_SETTLE: Duration = Duration::from_secs(10);
/// Presets look for the current primary.
const DEFAULT_PRESET_SETTLE: Duration = Duration::from_secs(2);

/// Writes to the application from every node, and checks what it has stored.
#[derive(Clone, Debug)]
pub struct DataCheck {
    pub name: String,
    pub model: Model,
    pub client: DataClient,
    pub namespace: String,
    pub secret: Option<String>,
    pub env: BTreeMap<String, EnvValue>,
    /// Secrets by mount path.
    pub mounts: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub service_account: Option<String>,
    /// On each node.
    pub clients: u32,
    pub rate: Option<Rate>,
    /// Between the starts of two operations of one client, without a rate.
    pub interval: Duration,
    pub timeout: Duration,
    /// How long the final reads must agree.
    pub settle: Duration,
    /// Between two reads of a set by all clients together, and otherwise between two reads of one read-only client.
    pub read_interval: Duration,
    pub workload: Workload,
    pub max_staleness: Option<Duration>,
    pub allow_dirty_reads: bool,
    pub isolation: Isolation,
    pub delivery: Delivery,
    pub order: MessageOrder,
    /// `FILE:LINE`, for errors.
    pub origin: String,
}

/// Of all clients together.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub per_second: u32,
    pub is_default: bool,
}

#[derive(Clone, Debug)]
pub enum DataClient {
    Commands(Commands),
    Process(Process),
    Preset(Preset),
}

/// A user's long-running client, which speaks JSON lines.
#[derive(Clone, Debug)]
pub struct Process {
    pub image: String,
    pub setup: Option<Vec<String>>,
    pub command: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct Commands {
    pub image: ClientImage,
    pub setup: Option<Vec<String>>,
    pub write: Vec<String>,
    pub read: Vec<String>,
    pub delete: Option<Vec<String>>,
    /// Whether `read` prints any text with the values in it, instead of one a line.
    pub search: bool,
}

#[derive(Clone, Debug)]
pub enum ClientImage {
    Named(String),
    /// The image and the variables of this workload.
    Of(String),
}

#[derive(Clone, Debug)]
pub struct Preset {
    pub kind: PresetKind,
    pub service: String,
    pub port: Option<u16>,
    pub image: Option<String>,
    pub user: Option<String>,
    pub database: Option<String>,
    pub options: PresetOptions,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "a string or { secret = \"NAME\", key = \"KEY\" } or { variable = \"TRELLIS_NAME\" }"
)]
pub enum EnvValue {
    Text(String),
    Secret { secret: String, key: String },
    Variable(Variable),
}

impl DataCheck {
    /// Whether the etcd preset runs `etcdctl` instead of its built-in client.
    pub fn uses_etcdctl(&self) -> bool {
        let DataClient::Preset(preset) = &self.client else { return false };
        let configures_etcdctl = preset.image.is_some() || self.env.keys().any(|name| name.starts_with("ETCDCTL_"));
        preset.kind == PresetKind::Etcd && configures_etcdctl
    }

    /// Whether the values are looked for in any text.
    pub fn searches_text(&self) -> bool {
        matches!(self.client, DataClient::Commands(Commands { search: true, .. }))
    }

    /// Whether `read` looks up one value, instead of listing all.
    pub fn looks_up_values(&self) -> bool {
        let DataClient::Commands(Commands { search: true, read, .. }) = &self.client else { return false };
        read.iter().any(|word| ["$VALUE", "${VALUE", "$(VALUE)"].iter().any(|form| word.contains(form)))
    }

    /// The name as it appears in file names and in the presets' keys.
    pub fn slug(&self) -> String {
        self.name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-")
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DataTable {
    name: Option<Spanned<String>>,
    model: Option<Spanned<Model>>,
    image: Option<Spanned<String>>,
    image_of: Option<Spanned<String>>,
    search: Option<Spanned<bool>>,
    setup: Option<Spanned<Vec<String>>>,
    write: Option<Spanned<Vec<String>>>,
    read: Option<Spanned<Vec<String>>>,
    delete: Option<Spanned<Vec<String>>>,
    client: Option<Spanned<Vec<String>>>,
    preset: Option<PresetKind>,
    service: Option<Spanned<String>>,
    user: Option<Spanned<String>>,
    database: Option<Spanned<String>>,
    master: Option<Spanned<String>>,
    namespace: Option<Spanned<String>>,
    secret: Option<String>,
    env: Option<Spanned<BTreeMap<String, EnvValue>>>,
    mounts: Option<Spanned<BTreeMap<String, String>>>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    service_account: Option<String>,
    interval: Option<Time>,
    timeout: Option<Time>,
    settle: Option<Time>,
    read_interval: Option<Spanned<Time>>,
    max_staleness: Option<Spanned<Time>>,
    allow_dirty_reads: Option<Spanned<bool>>,
    clients: Option<Spanned<i64>>,
    rate: Option<Spanned<i64>>,
    isolation: Option<Spanned<Isolation>>,
    delivery: Option<Spanned<Delivery>>,
    order: Option<Spanned<MessageOrder>>,
    transaction_isolation: Option<Spanned<SqlIsolation>>,
    write_concern: Option<Spanned<WriteConcern>>,
    read_concern: Option<Spanned<ReadConcern>>,
    replicas: Option<Spanned<i64>>,
    queue_type: Option<Spanned<QueueType>>,
    keys: Option<Spanned<i64>>,
    readers: Option<Spanned<i64>>,
    value_size: Option<Spanned<i64>>,
    deletes: Option<Spanned<bool>>,
    compare_and_set: Option<Spanned<bool>>,
    abandon: Option<Spanned<bool>>,
    consistency: Option<Spanned<Consistency>>,
}

impl DataTable {
    /// Commands cost a process each. A limit on stale or dirty reads needs frequent reads, and so a small set.
    /// Large values would soon fill the store.
    fn is_fast_by_default(&self) -> bool {
        let limits_reads = self.max_staleness.is_some() || value(&self.allow_dirty_reads) == Some(false);
        let has_set_sessions = self.consistency.is_some() && value(&self.model).unwrap_or_default() == Model::Set;
        let is_costly = self.write.is_some() || self.value_size.is_some() || limits_reads || has_set_sessions;
        self.interval.is_none() && !is_costly
    }
}

/// `SERVICE[.NAMESPACE][:PORT]`
struct ServiceAddress {
    name: String,
    namespace: Option<String>,
    port: Option<u16>,
}

impl ServiceAddress {
    fn parse(text: &str) -> Option<Self> {
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port > 0)?)),
            None => (text, None),
        };
        let host = host.split_once(".svc.").map(|(name, _)| name).or(host.strip_suffix(".svc")).unwrap_or(host);
        let (name, namespace) = match host.split_once('.') {
            Some((name, namespace)) => (name, Some(namespace)),
            None => (host, None),
        };
        let valid = is_label(name) && namespace.is_none_or(is_label);
        valid.then(|| Self { name: name.to_owned(), namespace: namespace.map(str::to_owned), port })
    }
}

fn is_variable_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.starts_with(|c: char| !c.is_ascii_digit()) && text.chars().all(allowed)
}

impl Source<'_> {
    pub(super) fn data_checks(&self, tables: &[Spanned<DataTable>]) -> Result<Vec<DataCheck>> {
        let mut checks: Vec<DataCheck> = Vec::new();
        for table in tables {
            if checks.len() == MAX_DATA_CHECKS {
                return Err(self.error(table.span(), format!("a scenario can have {MAX_DATA_CHECKS} data checks")));
            }
            let check = self.data_check(table)?;
            if checks.iter().any(|earlier| earlier.slug() == check.slug()) {
                return Err(self.error(table.span(), format!("duplicate data check name {:?}", check.name)));
            }
            checks.push(check);
        }
        Ok(checks)
    }

    fn data_check(&self, spanned: &Spanned<DataTable>) -> Result<DataCheck> {
        let table = spanned.get_ref();
        let mut namespace = value(&table.namespace);
        let (model, options) = (self.model(table)?, self.preset_options(table)?);
        let (client, default_name, default_settle) = match table.preset {
            Some(kind) => {
                let preset = self.preset(spanned, kind, options, &mut namespace)?;
                let mut name = preset.service.clone();
                if model != preset::models(kind)[0] {
                    let suffix = format!("-{model}");
                    name.truncate(MAX_NAME_CHARS - suffix.len());
                    name += &suffix;
                }
                (DataClient::Preset(preset), name, DEFAULT_PRESET_SETTLE)
            }
            None => (self.own_client(spanned)?, "data".to_owned(), DEFAULT_SETTLE),
        };
        let rate = self.rate(table)?;
        let default_clients = if rate.is_some() { DEFAULT_CLIENTS } else { 1 };
        let default_timeout =
            if table.preset == Some(PresetKind::Mongodb) { DEFAULT_MONGODB_TIMEOUT } else { DEFAULT_TIMEOUT };
        let interval = time_or(table.interval, DEFAULT_INTERVAL);
        let default_read_interval = match (model, rate) {
            (Model::Set, _) => DEFAULT_READ_INTERVAL,
            (_, Some(_)) => MIN_READ_INTERVAL,
            (_, None) => interval.max(MIN_READ_INTERVAL),
        };
        let mut check = DataCheck {
            name: value(&table.name).unwrap_or(default_name),
            model,
            client,
            namespace: namespace.unwrap_or_else(|| "default".to_owned()),
            secret: table.secret.clone(),
            env: value(&table.env).unwrap_or_default(),
            mounts: value(&table.mounts).unwrap_or_default(),
            labels: table.labels.clone(),
            service_account: table.service_account.clone(),
            clients: self.count_up_to("clients", &table.clients, MAX_CLIENTS)?.unwrap_or(default_clients),
            rate,
            interval,
            timeout: time_or(table.timeout, default_timeout),
            settle: time_or(table.settle, default_settle),
            read_interval: time_or(value(&table.read_interval), default_read_interval),
            workload: Workload::default(),
            max_staleness: value(&table.max_staleness).map(|limit| limit.0),
            allow_dirty_reads: value(&table.allow_dirty_reads).unwrap_or(true),
            isolation: value(&table.isolation).unwrap_or_default(),
            delivery: value(&table.delivery).unwrap_or_default(),
            order: value(&table.order).unwrap_or_default(),
            origin: self.origin(spanned.span()),
        };
        check.workload = self.workload(table, &check)?;
        self.validate_data_check(spanned, &check)?;
        Ok(check)
    }

    /// Refuses a model that the client lacks, and the fields of other models.
    fn model(&self, table: &DataTable) -> Result<Model> {
        let model = value(&table.model).or(table.preset.map(|kind| preset::models(kind)[0])).unwrap_or_default();
        let refuse = |why: String| Err(self.error(span(&table.model).unwrap_or_default(), why));
        match table.preset {
            Some(kind) if !preset::models(kind).contains(&model) => {
                return refuse(format!(
                    "the model of the {kind} preset must be {}",
                    alternatives(preset::models(kind))
                ));
            }
            None if table.client.is_none() && matches!(model, Model::ListAppend | Model::Queue) => {
                return refuse(format!("the {model} model needs a `preset` or a `client`"));
            }
            _ => {}
        }
        for (at, owner) in [
            (span(&table.max_staleness).or(span(&table.allow_dirty_reads)), Model::Set),
            (span(&table.deletes).or(span(&table.delete)), Model::Set),
            (span(&table.compare_and_set), Model::Register),
            (span(&table.isolation).or(span(&table.transaction_isolation)), Model::ListAppend),
            (span(&table.delivery).or(span(&table.order)).or(span(&table.abandon)), Model::Queue),
        ] {
            let why = format!("this field applies only to a {owner} check, and `model` is {model}");
            self.forbid(at.filter(|_| model != owner), why)?;
        }
        Ok(model)
    }

    fn rate(&self, table: &DataTable) -> Result<Option<Rate>> {
        self.forbid(span(&table.rate).filter(|_| table.interval.is_some()), "set `rate` or `interval`, not both")?;
        Ok(match self.count_up_to("rate", &table.rate, MAX_RATE)? {
            Some(per_second) => Some(Rate { per_second, is_default: false }),
            None => table.is_fast_by_default().then_some(Rate { per_second: DEFAULT_RATE, is_default: true }),
        })
    }

    fn count_up_to(&self, name: &str, field: &Option<Spanned<i64>>, most: u32) -> Result<Option<u32>> {
        let is_valid = |count: &i64| (1..=most.into()).contains(count);
        Ok(self.validated(field, is_valid, format!("`{name}` must be from 1 to {most}"))?.map(|count| count as u32))
    }

    fn validate_data_check(&self, spanned: &Spanned<DataTable>, check: &DataCheck) -> Result<()> {
        let table = spanned.get_ref();
        let refuse = |at: Option<Range<usize>>, why: String| Err(self.error(at.unwrap_or(spanned.span()), why));
        if !(1..=MAX_NAME_CHARS).contains(&check.name.chars().count()) {
            return refuse(span(&table.name), format!("the name must have 1 to {MAX_NAME_CHARS} characters"));
        }
        if table.write.is_none() {
            let why = "`image_of` and `search` apply only to the commands `write` and `read`";
            self.forbid(span(&table.image_of).or(span(&table.search)), why)?;
        }
        if check.searches_text() {
            let options = [span(&table.delete), span(&table.value_size), span(&table.keys), span(&table.consistency)];
            if check.model != Model::Set || options.iter().any(Option::is_some) {
                let why = "`search` needs the set model, without `delete`, `value_size`, `keys` or `consistency`";
                return refuse(span(&table.search), why.to_owned());
            }
        }
        if !is_label(&check.namespace) {
            return refuse(span(&table.namespace), format!("{:?} is not a valid namespace", check.namespace));
        }
        for name in check.env.keys() {
            if !is_variable_name(name) {
                return refuse(span(&table.env), format!("{name:?} is not a valid variable name"));
            }
            if name == "VALUE"
                || (name == "KEY" && table.write.is_some() && check.workload.keys > 1)
                || name.starts_with("TRELLIS_CHAOS_")
            {
                return refuse(span(&table.env), format!("the variable {name} is set by the test"));
            }
        }
        if let Some(path) = check.mounts.keys().find(|path| !path.starts_with('/')) {
            return refuse(span(&table.mounts), format!("the mount path {path:?} is not absolute"));
        }
        if check.interval < MIN_INTERVAL {
            return refuse(None, format!("the interval must be at least {MIN_INTERVAL:?}"));
        }
        if check.read_interval < MIN_READ_INTERVAL {
            return refuse(span(&table.read_interval), format!("read_interval must be at least {MIN_READ_INTERVAL:?}"));
        }
        if check.timeout.is_zero() || table.timeout.is_some_and(|timeout| timeout.0 > MAX_TIMEOUT) {
            return refuse(None, format!("the timeout must be above 0s and at most {MAX_TIMEOUT:?}"));
        }
        Ok(())
    }

    fn own_client(&self, spanned: &Spanned<DataTable>) -> Result<DataClient> {
        let table = spanned.get_ref();
        let for_presets = [("service", &table.service), ("user", &table.user), ("database", &table.database)];
        for (name, field) in for_presets {
            self.forbid(span(field), format!("`{name}` applies only to a preset"))?;
        }
        for command in [&table.setup, &table.write, &table.read, &table.delete, &table.client].into_iter().flatten() {
            check_command(command.get_ref(), MAX_COMMAND_BYTES, "the command exceeds the limit of 8 KiB")
                .map_err(|why| self.error(command.span(), why))?;
        }
        let missing = |field: &str| self.error(spanned.span(), format!("a data check needs `{field}`, or a `preset`"));
        let image = value(&table.image).filter(|image| !image.is_empty());
        let setup = value(&table.setup);
        if let Some(command) = value(&table.client) {
            self.forbid(span(&table.delete), "a `client` performs the deletes itself; set `deletes = true` instead")?;
            self.forbid(span(&table.write).or(span(&table.read)), "`client` replaces `write` and `read`")?;
            let image = image.ok_or_else(|| missing("image"))?;
            return Ok(DataClient::Process(Process { image, setup, command }));
        }
        let image = match (image, &table.image_of) {
            (Some(image), None) => ClientImage::Named(image),
            (None, Some(workload)) => ClientImage::Of(workload.get_ref().clone()),
            (Some(_), Some(workload)) => return Err(self.error(workload.span(), "set `image` or `image_of`, not both")),
            (None, None) => return Err(missing("image")),
        };
        let search = value(&table.search).unwrap_or(false);
        let write = value(&table.write).ok_or_else(|| missing("write"))?;
        let read = value(&table.read).ok_or_else(|| missing("read"))?;
        Ok(DataClient::Commands(Commands { image, setup, write, read, delete: value(&table.delete), search }))
    }

    /// Sets `namespace` if the Service's address has one.
    fn preset(
        &self,
        spanned: &Spanned<DataTable>,
        kind: PresetKind,
        options: PresetOptions,
        namespace: &mut Option<String>,
    ) -> Result<Preset> {
        let table = spanned.get_ref();
        let commands = [&table.setup, &table.write, &table.read, &table.delete, &table.client];
        let why = "a preset has its own commands; remove `preset` or the commands";
        self.forbid(commands.into_iter().find_map(span), why)?;
        let Some(service) = &table.service else {
            return Err(self.error(spanned.span(), "a preset needs `service`"));
        };
        let Some(address) = ServiceAddress::parse(service.get_ref()) else {
            return Err(self.error(service.span(), "service must be NAME[.NAMESPACE][:PORT]"));
        };
        if let Some(own) = address.namespace {
            if namespace.as_ref().is_some_and(|given| *given != own) {
                return Err(self.error(service.span(), "`service` and `namespace` name different namespaces"));
            }
            *namespace = Some(own);
        }
        let has_databases = !matches!(kind, PresetKind::Etcd | PresetKind::Nats);
        self.validated(&table.database, |_| has_databases, format!("{kind} has no databases"))?;
        let why = format!("`database` exceeds {MAX_DATABASE_BYTES} bytes");
        self.validated(&table.database, |name| name.len() <= MAX_DATABASE_BYTES, why)?;
        let is_valid = |name: &String| kind != PresetKind::Redis || name.parse::<u16>().is_ok();
        let database = self.validated(&table.database, is_valid, "a Redis database is a number")?;
        Ok(Preset {
            kind,
            service: address.name,
            port: address.port,
            image: value(&table.image),
            user: value(&table.user),
            database,
            options,
        })
    }
}

/// Reads the fields of one `[[data]]` table, for tests.
#[doc(hidden)]
/// The data check with these fields.
pub fn parse_data_check(fields: &str) -> Result<DataCheck> {
    let text = format!("[[data]]\n{fields}\n[[fault]]\nkind = 'kill'\nnode = 'any'\n");
    let topology = Topology::load(None, &Options::default())?;
    super::Scenario::parse(&text, "s.toml".as_ref(), &topology).map(|mut scenario| scenario.data.remove(0))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const COMMANDS: &str = "image = 'x'\nwrite = ['w']\nread = ['r']\n";

    #[test]
    fn invalid_tables_are_refused_with_their_line() {
        let with_commands = |more: &str| format!("{COMMANDS}{more}");
        let preset = |kind: &str, more: &str| format!("preset = '{kind}'\nservice = 'db.shop'\n{more}");
        for (fields, error) in [
            ("write = ['w']\nread = ['r']".to_owned(), "s.toml:1: a data check needs `image`"),
            ("image = 'x'\nwrite = ['w']".to_owned(), "s.toml:1: a data check needs `read`"),
            (with_commands("setup = []"), "s.toml:5: the command is empty"),
            (with_commands(&format!("setup = ['{}']", "x".repeat(9000))), "s.toml:5: the command exceeds"),
            (with_commands("model = 'stack'"), "s.toml:5: unknown variant `stack`"),
            (with_commands("service = 'db'"), "s.toml:5: `service` applies only to a preset"),
            (with_commands("name = ''"), "s.toml:5: the name must have"),
            (with_commands("env = { VALUE = '1' }"), "s.toml:5: the variable VALUE is set by the test"),
            (with_commands("env = { 'a;b' = '1' }"), "s.toml:5: \"a;b\" is not a valid variable name"),
            (with_commands("env = { A = { secret = 's' } }"), "s.toml:5: a string or { secret"),
            (with_commands("mounts = { certs = 's' }"), "s.toml:5: the mount path"),
            (with_commands("interval = '1ms'"), "the interval must be at least"),
            (with_commands("read_interval = '0s'"), "s.toml:5: read_interval must be at least"),
            (with_commands("model = 'register'\nmax_staleness = '1s'"), "s.toml:6: this field applies only to a set"),
            (with_commands("image_of = 'db'"), "s.toml:5: set `image` or `image_of`"),
            (with_commands("search = true\nmodel = 'register'"), "s.toml:5: `search` needs the set model"),
            (with_commands("env = { A = { variable = 'HOME' } }"), "s.toml:5: a string or { secret"),
            (preset("redis", "search = true"), "s.toml:4: `image_of` and `search` apply only"),
            (with_commands("timeout = '2m'"), "the timeout must be"),
            (with_commands(&format!("[[data]]\n{COMMANDS}")), "s.toml:5: duplicate data check name"),
            ("preset = 'redis'".to_owned(), "s.toml:1: a preset needs `service`"),
            ("preset = 'redis'\nservice = 'a b'".to_owned(), "s.toml:3: service must be"),
            (preset("redis", "read = ['r']"), "s.toml:4: a preset has its own commands"),
            (preset("redis", "namespace = 'other'"), "s.toml:3: `service` and `namespace` name different"),
            (preset("redis", "database = 'orders'"), "s.toml:4: a Redis database is a number"),
            (preset("etcd", "master = 'main'"), "s.toml:4: `master` applies only"),
            (with_commands("client = ['c']"), "s.toml:3: `client` replaces `write` and `read`"),
            (with_commands("model = 'queue'"), "s.toml:5: the queue model needs a `preset` or a `client`"),
            (with_commands("replicas = 3"), "s.toml:5: `replicas` applies only to the nats or rabbitmq preset"),
            (preset("redis", "rate = 0"), "s.toml:4: `rate` must be from 1 to 100000"),
            (preset("redis", "clients = 33"), "s.toml:4: `clients` must be from 1 to 32"),
            (preset("redis", "rate = 5\ninterval = '1s'"), "s.toml:4: set `rate` or `interval`"),
            (preset("nats", "model = 'set'"), "s.toml:4: the model of the nats preset must be queue"),
            (preset("mysql", "isolation = 'serializable'"), "s.toml:4: this field applies only to a list-append"),
            (preset("mongodb", "write_concern = 0"), "s.toml:4: write_concern must be"),
        ] {
            let found = parse_data_check(&fields).unwrap_err().to_string();
            assert!(found.contains(error), "{error}: {found}");
        }
    }

    #[test]
    fn persistent_clients_are_fast_unless_the_check_sets_an_interval() {
        for (fields, expected) in [
            (COMMANDS, (1, None)),
            ("image = 'x'\nclient = ['c']", (2, Some(200))),
            ("preset = 'redis'\nservice = 'db'\ninterval = '1s'", (1, None)),
            ("preset = 'redis'\nservice = 'db'\nmax_staleness = '1s'", (1, None)),
            ("preset = 'nats'\nservice = 'db'\nrate = 900\nclients = 4", (4, Some(900))),
        ] {
            let check = parse_data_check(fields).unwrap();
            assert_eq!((check.clients, check.rate.map(|rate| rate.per_second)), expected, "{fields}");
        }
    }
}
