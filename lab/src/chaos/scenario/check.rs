//! The `[[check]]` table.

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;
use toml::Spanned;

use super::{
    DEFAULT_INTERVAL, DEFAULT_MAX_OUTAGE, DEFAULT_TIMEOUT, Request,
    file::ExpectTable,
    source::{Source, Time, time_or},
};
use crate::Result;

const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_COMMAND_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// A probe of the application that is repeated throughout the test.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub name: String,
    pub probe: Probe,
    pub interval: Duration,
    pub timeout: Duration,
    pub max_outage: Duration,
    /// In percent.
    pub min_success: Option<f64>,
}

#[derive(Clone, Debug)]
pub(crate) enum Probe {
    /// Sent from the nodes, in turn.
    Request(Request),
    /// Run on this machine.
    Command { argv: Vec<String>, directory: PathBuf },
}

impl Check {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.interval < MIN_INTERVAL {
            return Err(format!("the interval must be at least {MIN_INTERVAL:?}"));
        }
        if self.timeout.is_zero() || self.timeout > MAX_TIMEOUT {
            return Err(format!("the timeout must be above 0s and at most {MAX_TIMEOUT:?}"));
        }
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckTable {
    name: Option<String>,
    http: Option<Spanned<String>>,
    status: Option<Spanned<u16>>,
    contains: Option<Spanned<String>>,
    tcp: Option<Spanned<String>>,
    command: Option<Spanned<Vec<String>>>,
    interval: Option<Time>,
    timeout: Option<Time>,
    max_outage: Option<Time>,
    min_success: Option<Spanned<f64>>,
}

impl Source<'_> {
    pub(super) fn check(&self, spanned: &Spanned<CheckTable>, expect: &ExpectTable) -> Result<Check> {
        let table = spanned.get_ref();
        let probe = self.probe(spanned)?;
        let (name, interval, timeout) = match &probe {
            Probe::Request(request) => (request.to_string(), DEFAULT_INTERVAL, DEFAULT_TIMEOUT),
            Probe::Command { argv, .. } => (argv.join(" "), DEFAULT_COMMAND_INTERVAL, DEFAULT_COMMAND_TIMEOUT),
        };
        let min_success = table.min_success.as_ref().or(expect.min_success.as_ref());
        if let Some(percent) = min_success.filter(|percent| !(0.0..=100.0).contains(percent.get_ref())) {
            return Err(self.error(percent.span(), "min_success must be a percentage from 0 to 100"));
        }
        let check = Check {
            name: table.name.clone().unwrap_or(name),
            probe,
            interval: time_or(table.interval, interval),
            timeout: time_or(table.timeout, timeout),
            max_outage: time_or(table.max_outage.or(expect.max_outage), DEFAULT_MAX_OUTAGE),
            min_success: min_success.map(|percent| *percent.get_ref()),
        };
        check.validate().map_err(|why| self.error(spanned.span(), why))?;
        Ok(check)
    }

    fn probe(&self, spanned: &Spanned<CheckTable>) -> Result<Probe> {
        let table = spanned.get_ref();
        let http_only = table.status.as_ref().map(Spanned::span).or(table.contains.as_ref().map(Spanned::span));
        if let (None, Some(span)) = (&table.http, http_only) {
            return Err(self.error(span, "status and contains apply only to an http check"));
        }
        if let Some(status) = table.status.as_ref().filter(|status| !(200..600).contains(status.get_ref())) {
            return Err(self.error(status.span(), "status must be from 200 to 599"));
        }
        match (&table.http, &table.tcp, &table.command) {
            (Some(url), None, None) => {
                let mut request = Request::http(url.get_ref()).map_err(|why| self.error(url.span(), why))?;
                if let Some(http) = &mut request.http {
                    http.status = table.status.clone().map(Spanned::into_inner);
                    http.contains = table.contains.clone().map(Spanned::into_inner);
                }
                Ok(Probe::Request(request))
            }
            (None, Some(address), None) => {
                Request::tcp(address.get_ref()).map(Probe::Request).map_err(|why| self.error(address.span(), why))
            }
            (None, None, Some(argv)) if argv.get_ref().is_empty() => {
                Err(self.error(argv.span(), "the command is empty"))
            }
            (None, None, Some(argv)) => {
                Ok(Probe::Command { argv: argv.get_ref().clone(), directory: self.directory().to_owned() })
            }
            _ => Err(self.error(spanned.span(), "a check needs exactly one of http, tcp and command")),
        }
    }
}
