//! `chaos judge`.

use std::{io::Write, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use serde::de::{
    DeserializeOwned,
    value::{self, StrDeserializer},
};

use crate::chaos::{
    judge::{self, Claims, DEFAULT_BUDGET, Request, guarantee},
    scenario::parse_duration,
};
use trellis_lab_core::Result;

#[derive(Args, Debug)]
pub struct Judge {
    /// A report's logs/data-NAME.json, or a Jepsen history in EDN, JSON or log lines
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// register, set, queue or list-append [default: that of the operations]
    #[arg(long, value_parser = by_name::<guarantee::Model>)]
    model: Option<guarantee::Model>,
    /// For list-append: read-uncommitted, read-committed, snapshot-isolation, repeatable-read, serializable,
    /// strong-session-snapshot-isolation, strong-session-serializable or strict-serializable [default: the test's, or serializable]
    #[arg(long, value_name = "LEVEL", value_parser = by_name::<guarantee::Isolation>)]
    isolation: Option<guarantee::Isolation>,
    /// For a queue: at-least-once, at-most-once or exactly-once [default: the test's, or at-least-once]
    #[arg(long, value_parser = by_name::<guarantee::Delivery>)]
    delivery: Option<guarantee::Delivery>,
    /// For a queue: none, per-producer or total [default: the test's, or none]
    #[arg(long, value_parser = by_name::<guarantee::MessageOrder>)]
    order: Option<guarantee::MessageOrder>,
    /// For a set, or for a register instead of linearizability: read-your-writes, monotonic-reads or session
    #[arg(long, value_name = "GUARANTEE", value_parser = by_name::<guarantee::Consistency>)]
    consistency: Option<guarantee::Consistency>,
    /// For a set: how long reads may lack an acknowledged value [default: the test's, or no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    max_staleness: Option<Duration>,
    /// For a set: whether reads may return what is not stored in the end [default: the test's, or true]
    #[arg(long, value_name = "BOOL")]
    allow_dirty_reads: Option<bool>,
    /// For Jepsen's registers: their first value, in EDN [default: nil]
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    initial: Option<String>,
    /// For Jepsen's histories: a field that does not affect the verdict (repeatable)
    #[arg(long, value_name = "NAME")]
    ignore_field: Vec<String>,
    /// How long to search a register whose values repeat; a step needs up to 8 bytes of memory
    #[arg(long, value_name = "STEPS", default_value_t = DEFAULT_BUDGET, value_parser = clap::value_parser!(u64).range(1..))]
    budget: u64,
    /// Also write the history in Jepsen's format; the name must end in .edn or .json
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Directory for index.html, report.json and junit.xml
    #[arg(long, value_name = "DIR", default_value = "judge-report")]
    report: PathBuf,
}

/// The names are those of a scenario file.
fn by_name<T: DeserializeOwned>(name: &str) -> Result<T, value::Error> {
    T::deserialize(StrDeserializer::new(name))
}

impl Judge {
    pub fn run(&self) -> Result<ExitCode> {
        let claims = Claims {
            model: self.model,
            isolation: self.isolation,
            delivery: self.delivery,
            order: self.order,
            consistency: self.consistency,
            max_staleness: self.max_staleness.map(|limit| limit.as_secs_f64()),
            allow_dirty_reads: self.allow_dirty_reads,
            initial: self.initial.clone(),
            ignored_fields: self.ignore_field.clone(),
        };
        let (file, export) = (self.file.clone(), self.export.clone());
        let report = judge::run(&Request { file, claims, budget: self.budget, report: self.report.clone(), export })?;
        let (summary, page) = (report.summary(), self.report.join("index.html"));
        // The exit code is the verdict, also when nobody reads the summary.
        let _ = writeln!(std::io::stdout(), "{}Report: {}", summary.trim_start(), page.display());
        Ok(ExitCode::from(report.verdict().exit_code()))
    }
}
