//! The headers of `--header`, and the values of a scenario's variables. They belong to the process and not to a scenario,
//! so that no file can get them.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

use hyper::header::{self, HeaderName, HeaderValue};

use crate::{
    Error, Result,
    scenario::{Check, EnvValue, Hook, Probe, Request, Scenario, Variable},
};

const MAX_HEADERS: usize = 32;
const MAX_HEADER_BYTES: usize = 16 << 10;
/// A shorter word also occurs by chance.
pub(crate) const MIN_SECRET_BYTES: usize = 8;
const PUBLIC_HEADERS: [&str; 6] = ["accept", "accept-language", "content-type", "host", "origin", "user-agent"];

static HEADERS: OnceLock<BTreeMap<String, String>> = OnceLock::new();
/// Those of `[headers]` that `--header` does not replace.
static SCENARIO_HEADERS: OnceLock<BTreeMap<String, String>> = OnceLock::new();
/// The variables that the test has read or defined.
static VARIABLES: Mutex<BTreeMap<Variable, String>> = Mutex::new(BTreeMap::new());

fn variables() -> MutexGuard<'static, BTreeMap<Variable, String>> {
    VARIABLES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives the variable a value for this process, as if its environment had it.
pub(crate) fn define(variable: Variable, value: String) {
    variables().insert(variable, value);
}

pub(crate) fn value_of(variable: &Variable) -> Result<String> {
    if let Some(value) = variables().get(variable) {
        return Ok(value.clone());
    }
    let what = || format!("the scenario needs the variable {}", variable.name());
    let value = std::env::var(variable.name()).map_err(|_| Error::lacking(what(), "set it in the environment"))?;
    if value.len() > MAX_HEADER_BYTES {
        return Err(Error::format(what(), "its value exceeds the limit of 16 KiB"));
    }
    define(variable.clone(), value.clone());
    Ok(value)
}

pub(crate) fn values_of_variables() -> Vec<String> {
    variables().values().cloned().collect()
}

/// The variables of the scenario's checks, data checks and hooks.
fn variables_of(scenario: &Scenario) -> Vec<&Variable> {
    let environments = scenario.data.iter().map(|check| &check.env).chain(scenario.hooks.iter().map(Hook::env));
    let mut variables = Vec::new();
    for value in environments.flat_map(BTreeMap::values) {
        if let EnvValue::Variable(variable) = value {
            variables.push(variable);
        }
    }
    for check in &scenario.checks {
        if let Probe::Request(Request { http: Some(http), .. }) = &check.probe {
            variables.extend(http.variable_headers.iter().map(|(_, variable)| variable));
        }
    }
    variables
}

/// Reads the variables that the scenario refers to. The first scenario with `[headers]` sets them for the process.
pub(crate) fn load(scenario: &Scenario) -> Result<()> {
    variables_of(scenario).into_iter().try_for_each(|variable| value_of(variable).map(drop))?;
    let is_given = |name: &str| HEADERS.get().is_some_and(|given| given.contains_key(&name.to_ascii_lowercase()));
    let mut lines = Vec::new();
    for (name, variable) in scenario.headers.iter().filter(|(name, _)| !is_given(name)) {
        lines.push(format!("{name}: {}", value_of(variable)?));
    }
    if !lines.is_empty() {
        let headers = parse(&lines, "[headers]")?;
        SCENARIO_HEADERS.get_or_init(|| headers);
    }
    Ok(())
}

pub(crate) fn variable_for_header(name: &str) -> Variable {
    Variable::for_words(&format!("header {name}"))
}

/// Adds these `NAME: VALUE` headers to the requests of every check. Only the first call has an effect.
pub fn set_headers(lines: &[String]) -> Result<()> {
    let headers = parse(lines, "--header")?;
    HEADERS.get_or_init(|| headers);
    Ok(())
}

/// No error quotes the input.
fn parse(lines: &[String], source: &str) -> Result<BTreeMap<String, String>> {
    let invalid = |why: &str| Error::Format { what: source.to_owned(), why: why.to_owned() };
    if lines.len() > MAX_HEADERS || lines.iter().any(|line| line.len() > MAX_HEADER_BYTES) {
        return Err(invalid("the limit is 32 headers of 16 KiB each"));
    }
    let mut headers = BTreeMap::new();
    for line in lines {
        let (name, value) = line.split_once(':').ok_or_else(|| invalid("expected NAME: VALUE"))?;
        let (Ok(name), Ok(_)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(invalid("the name or the value has an invalid character"));
        };
        if [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING].contains(&name) {
            return Err(invalid("the test sets Connection, Content-Length and Transfer-Encoding itself"));
        }
        if headers.insert(name.to_string(), value.trim().to_owned()).is_some() {
            return Err(invalid("a name is repeated; put all cookies in one header, separated by semicolons"));
        }
    }
    Ok(headers)
}

pub(crate) fn headers() -> impl Iterator<Item = (&'static String, &'static String)> {
    HEADERS.get().into_iter().chain(SCENARIO_HEADERS.get()).flatten()
}

pub(crate) fn are_set() -> bool {
    headers().next().is_some()
}

/// They replace the request's own headers, such as an expired cookie of a recording.
pub(crate) fn add_to(request: &Request) -> Request {
    let mut request = request.clone();
    if let Some(http) = &mut request.http {
        for (name, variable) in &http.variable_headers {
            // `load` has refused a scenario whose variables are not set.
            http.headers.insert(name.clone(), value_of(variable).unwrap_or_default());
        }
        for (name, value) in headers() {
            http.headers.retain(|own, _| !own.eq_ignore_ascii_case(name));
            http.headers.insert(name.clone(), value.clone());
        }
    }
    request
}

/// What an application may repeat of the credentials in its logs or pages, longest first.
pub(crate) fn secrets(checks: &[Check]) -> Vec<&str> {
    let mut texts: Vec<&String> = Vec::new();
    let mut all_headers: Vec<(&String, &String)> = headers().collect();
    for check in checks {
        if let Probe::Request(Request { http: Some(http), .. }) = &check.probe
            && let Some(query) = &http.recorded_query
        {
            texts.extend(http.body.iter().chain([query]));
            all_headers.extend(&http.headers);
        }
    }
    all_headers.retain(|(name, _)| !PUBLIC_HEADERS.contains(&name.as_str()));
    texts.extend(all_headers.into_iter().map(|(_, value)| value));
    let words = texts.iter().flat_map(|text| text.split([' ', ';', ',', '=', '&', '?', '"']).chain([text.as_str()]));
    let mut secrets = Vec::from_iter(words.filter(|word| word.len() >= MIN_SECRET_BYTES));
    secrets.sort_by_key(|word| (Reverse(word.len()), *word));
    secrets.dedup();
    secrets
}

/// Also hides the start of a secret at the end of a line, which may have been cut short.
pub(crate) fn redact(line: &str, secrets: &[&str]) -> String {
    let mut line = line.to_owned();
    for secret in secrets {
        let start = &secret[..secret.floor_char_boundary(MIN_SECRET_BYTES)];
        line = line.replace(secret, "[redacted]");
        if let Some((at, _)) = line.match_indices(start).find(|(at, _)| secret.starts_with(&line[*at..])) {
            line.replace_range(at.., "[redacted]");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_cannot_add_another_or_change_the_framing() {
        assert_eq!(
            parse(&["Cookie: a=b:c ".into()], "--header").ok(),
            Some([("cookie".into(), "a=b:c".into())].into())
        );
        for line in ["token", ": a", "A: b\r\nC: d", "Content-Length: 1", &"A:".repeat(MAX_HEADER_BYTES)] {
            assert!(parse(&[line.to_owned()], "--header").is_err(), "{line}");
        }
    }
}
