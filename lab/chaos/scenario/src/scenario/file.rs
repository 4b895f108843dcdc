//! Reads a scenario file. Every error names its line.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, de::IgnoredAny};
use toml::Spanned;
use trellis_lab_core::base::{text_file::LineIndex, toml_file};

use super::{
    Action, DEFAULT_CONVERGENCE, DEFAULT_MAX_OUTAGE, DEFAULT_SETTLE, Probe, RESILIENCE_INTERVAL, Scenario, Survival,
    Timing, Variable, When,
    check::CheckTable,
    data::{DataTable, hook::HookTable},
    document::Document,
    fault::{Fault, refuse_overlaps},
    source::{Source, Time, time_or},
    survival::MAX_ENTRIES,
};
use crate::{
    Error, Result,
    topology::Topology,
    weakness::{HANG, Weakness},
};

/// Added to the default `max_outage`: a check may fail during a fault, and until a cache or a backoff expires.
const RESILIENCE_OUTAGE: Duration = Duration::from_secs(40);

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ScenarioTable {
    name: Option<String>,
    description: String,
    seed: Option<u64>,
    directory: Option<Spanned<PathBuf>>,
    shuffle: Option<bool>,
    manifests: Vec<Spanned<PathBuf>>,
    values: Vec<Spanned<PathBuf>>,
    namespace: Option<Spanned<String>>,
    images: Vec<Spanned<PathBuf>>,
    hook: Vec<Spanned<HookTable>>,
    settle: Option<Time>,
    headers: BTreeMap<String, Variable>,
    check: Vec<Spanned<CheckTable>>,
    data: Vec<Spanned<DataTable>>,
    /// Their fields depend on their kinds, so they are decoded separately.
    #[serde(rename = "fault")]
    _faults: Vec<IgnoredAny>,
    expect: ExpectTable,
    survival: Option<Spanned<Survival>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ExpectTable {
    pub max_outage: Option<Time>,
    pub min_success: Option<Spanned<f64>>,
    pub latency_p99: Option<Time>,
    replacement_p99: Option<Time>,
    converge_within: Option<Time>,
    cluster_checks: Option<bool>,
    resilience: bool,
    accept: Option<Spanned<Vec<Weakness>>>,
}

impl Scenario {
    /// Reads a scenario file and validates it against the lab's nodes.
    pub fn load(path: &Path, topology: &Topology) -> Result<Self> {
        Self::parse(&trellis_lab_core::base::text_file::read(path)?, path, topology)
    }

    /// Reads a scenario for `explore`, which has checks and no faults. With `resilience`, its faults are not used.
    pub fn load_without_faults(path: &Path, topology: &Topology) -> Result<Self> {
        let scenario = Self::parse_tables(&trellis_lab_core::base::text_file::read(path)?, path, topology)?;
        if let Some(fault) = scenario.faults.first().filter(|_| !scenario.resilience) {
            let why = "explore chooses the faults; remove the [[fault]] tables, or use `chaos run`".to_owned();
            return Err(Error::Format { what: fault.origin.clone(), why });
        }
        if scenario.checks.is_empty() && scenario.data.is_empty() {
            let why = "the scenario has no [[check]] or [[data]] that a fault could fail".to_owned();
            return Err(Error::Format { what: path.display().to_string(), why });
        }
        Ok(scenario)
    }

    pub fn parse(text: &str, path: &Path, topology: &Topology) -> Result<Self> {
        let scenario = Self::parse_tables(text, path, topology)?;
        if scenario.faults.is_empty() {
            let why = "the scenario has no [[fault]]; `chaos explore` can choose some".to_owned();
            return Err(Error::Format { what: path.display().to_string(), why });
        }
        Ok(scenario)
    }

    fn apply_resilience_defaults(&mut self, expect: &ExpectTable) {
        for (check, table) in self.checks.iter_mut().zip(self.document.tables("check")) {
            if !table.contains_key("timeout") {
                check.timeout = check.timeout.max(HANG);
            }
            if !table.contains_key("interval") && matches!(check.probe, Probe::Request(_)) {
                check.interval = RESILIENCE_INTERVAL;
            }
            if !table.contains_key("max_outage") && expect.max_outage.is_none() {
                check.max_outage += RESILIENCE_OUTAGE;
            }
        }
    }

    fn obstacle_to(&self, survival: &Survival) -> Option<String> {
        let is_single_kill = |fault: &Fault| {
            matches!(fault.action, Action::Kill | Action::Wipe) && !matches!(fault.timing, Timing::At(_))
        };
        if self.faults.is_empty() || self.resilience || !self.faults.iter().all(is_single_kill) {
            return Some(
                "[survival] needs faults of the kind `kill` or `wipe` without `at`, and no `resilience`".to_owned(),
            );
        }
        if self.data.is_empty() && !self.checks.iter().any(|check| check.when == When::During) {
            return Some("[survival] needs a check that runs during the faults".to_owned());
        }
        let (key, _) = survival.lists().into_iter().find(|(_, list)| list.len() > MAX_ENTRIES)?;
        Some(format!("`{key}` can have at most {MAX_ENTRIES} entries"))
    }

    pub(super) fn parse_tables(text: &str, path: &Path, topology: &Topology) -> Result<Self> {
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let source = Source { path, directory: parent, lines: &LineIndex::new(text), topology };
        let shown = path.display().to_string();
        let table: ScenarioTable = toml_file::decode(text, &shown)?;
        let mut document = Document(toml_file::decode(text, &shown)?);
        let base = match &table.directory {
            Some(directory) if !parent.join(directory.get_ref()).is_dir() => {
                return Err(source.error(directory.span(), format!("{:?} is not a directory", directory.get_ref())));
            }
            Some(directory) => parent.join(directory.get_ref()),
            None => parent.to_owned(),
        };
        let source = Source { directory: &base, ..source };
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let name = table.name.clone().unwrap_or_else(|| stem.into_owned());
        let absolute = base.canonicalize().map_err(Error::io(base.display().to_string()))?;
        document.set("name", name.as_str());
        document.set("directory", absolute.to_string_lossy().as_ref());
        let files = |list: &[Spanned<PathBuf>]| list.iter().map(|file| source.file(file)).collect::<Result<Vec<_>>>();
        let mut scenario = Self {
            name,
            description: table.description.clone(),
            seed: table.seed,
            manifests: table.manifests.iter().map(|name| source.manifest(name)).collect::<Result<_>>()?,
            values: files(&table.values)?,
            namespace: source.validated(&table.namespace, |name| super::source::is_label(name), "invalid namespace")?,
            hooks: source.hooks(&table.hook)?,
            images: files(&table.images)?,
            headers: table.headers.clone(),
            checks: table.check.iter().map(|check| source.check(check, &table.expect)).collect::<Result<_>>()?,
            data: source.data_checks(&table.data)?,
            faults: source.faults(toml_file::parse(text, &shown)?.into_inner())?,
            settle: time_or(table.settle, DEFAULT_SETTLE),
            converge_within: time_or(table.expect.converge_within, DEFAULT_CONVERGENCE),
            replacement_p99: table.expect.replacement_p99.map(|time| time.0),
            cluster_checks: table.expect.cluster_checks.unwrap_or(true),
            resilience: table.expect.resilience,
            accepted: table.expect.accept.clone().map(Spanned::into_inner).unwrap_or_default(),
            survival: None,
            shuffle: table.shuffle.unwrap_or(true),
            document,
        };
        if scenario.resilience {
            scenario.apply_resilience_defaults(&table.expect);
        } else if let Some(accept) = &table.expect.accept {
            return Err(source.error(accept.span(), "`accept` applies only with resilience = true"));
        }
        if let Some(survival) = &table.survival {
            if let Some(why) = scenario.obstacle_to(survival.get_ref()) {
                return Err(source.error(survival.span(), why));
            }
            let survival = scenario.survival.insert(survival.get_ref().clone());
            survival.has_stated_limit = table.expect.max_outage.is_some();
            survival.fixed_limit |= survival.has_stated_limit;
            survival.max_outage = time_or(table.expect.max_outage, DEFAULT_MAX_OUTAGE);
        }
        let invalid = |why: String| Error::Format { what: path.display().to_string(), why };
        scenario.validate_size().map_err(invalid)?;
        for (index, check) in scenario.checks.iter().enumerate() {
            if check.same_body && (scenario.survival.is_none() || check.when != When::During) {
                let why = "`same_body` needs [survival], and a check with when = \"during\"";
                return Err(source.error(table.check[index].span(), why));
            }
            if scenario.checks[..index].iter().any(|earlier| earlier.name == check.name) {
                return Err(source.error(table.check[index].span(), format!("duplicate check name {:?}", check.name)));
            }
        }
        refuse_overlaps(&scenario.faults)?;
        Ok(scenario)
    }
}
