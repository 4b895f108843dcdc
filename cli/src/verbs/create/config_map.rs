//! `create configmap`, and the data flags that it shares with `create secret`.

use std::path::PathBuf;

use base64::Engine;
use serde_json::{Map, Value, json};

use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::read_file;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the ConfigMap
    name: String,
    #[command(flatten)]
    data: Data,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Data {
    /// A key and its value (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    pub from_literal: Vec<String>,
    /// A file, or each file in a directory; the key defaults to the file name (repeatable)
    #[arg(long, value_name = "[KEY=]FILE")]
    pub from_file: Vec<String>,
    /// A file of KEY=VALUE lines (repeatable)
    #[arg(long, value_name = "FILE")]
    pub from_env_file: Vec<PathBuf>,
}

pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    let mut object = json!({"metadata": {"name": args.name}});
    fill(&args.data, Kind::CONFIG_MAP, &mut object)?;
    Ok(object)
}

/// The lines that are neither empty nor comments, with their numbers.
pub(crate) fn env_lines(text: &str) -> Result<impl Iterator<Item = (&str, usize)>, String> {
    let lines = text.trim_end_matches('\r').lines().map(str::trim_start).zip(1..);
    if let Some((_, number)) = lines.clone().find(|(line, _)| line.trim_end().contains('\r')) {
        return Err(format!("line {number}: found a bare carriage return; use LF or CRLF line ends"));
    }
    Ok(lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')))
}

/// Parses KEY=VALUE lines as kubectl does: quotes are part of the value, and a bare KEY is looked up in the environment.
fn env_file(text: &str) -> Result<Vec<(String, String, usize)>, String> {
    let pair = |(line, number): (&str, usize)| {
        let (key, value) = line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value.to_owned())));
        if key.is_empty() || !key.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
            return Err(format!("line {number}: expected KEY=VALUE"));
        }
        Ok((key.to_owned(), value.or_else(|| std::env::var(key).ok()).unwrap_or_default(), number))
    };
    env_lines(text)?.map(pair).collect()
}

/// Sets `data`, and for a ConfigMap `binaryData`.
pub(crate) fn fill(args: &Data, kind: Kind, object: &mut Value) -> Result<(), CliError> {
    let base64 = |b: &[u8]| json!(base64::engine::general_purpose::STANDARD.encode(b));
    let (mut plain, mut binary) = (Map::new(), Map::new());
    let mut add = |key: String, bytes: Vec<u8>, hint: &str| {
        if plain.contains_key(&key) || binary.contains_key(&key) {
            return Err(CliError::Usage(format!("duplicate key {key:?}{hint}")));
        }
        match (kind == Kind::CONFIG_MAP, String::from_utf8(bytes)) {
            (true, Ok(text)) => plain.insert(key, json!(text)),
            (true, Err(e)) => binary.insert(key, base64(e.as_bytes())),
            (_, Ok(text)) => plain.insert(key, base64(text.as_bytes())),
            (_, Err(e)) => plain.insert(key, base64(e.as_bytes())),
        };
        Ok(())
    };
    for literal in &args.from_literal {
        let (k, v) = literal
            .split_once('=')
            .ok_or_else(|| CliError::Usage(format!("--from-literal={literal}: expected KEY=VALUE")))?;
        add(k.to_owned(), v.as_bytes().to_vec(), " in --from-literal")?;
    }
    for path in &args.from_env_file {
        for (key, value, line) in
            env_file(&read_file(path)?.text).map_err(|e| CliError::Local(format!("{}: {e}", path.display())))?
        {
            add(key, value.into_bytes(), &format!(" in line {line} of {}", path.display()))?;
        }
    }
    for file in &args.from_file {
        let (key, path) = file.split_once('=').map_or((None, file.as_str()), |(key, path)| (Some(key), path));
        let bad = |e: std::io::Error| CliError::Local(format!("{path}: {e}"));
        let mut files = vec![PathBuf::from(path)];
        if key.is_none() && files[0].is_dir() {
            let entries = std::fs::read_dir(path).map_err(bad)?.map(|e| e.map(|e| e.path()));
            files = entries.collect::<Result<_, _>>().map_err(bad)?;
            files.retain(|f| f.is_file());
        }
        for file in files {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let bytes = std::fs::read(&file).map_err(|e| CliError::Local(format!("{}: {e}", file.display())))?;
            add(key.unwrap_or(&name).to_owned(), bytes, "; use --from-file=KEY=FILE to choose another key")?;
        }
    }
    if !plain.is_empty() {
        object["data"] = Value::Object(plain);
    }
    if !binary.is_empty() {
        object["binaryData"] = Value::Object(binary);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_duplicate_key_in_an_env_file_is_reported_with_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "A=1\n# comment\nA=2\n").unwrap();
        let data = Data { from_literal: Vec::new(), from_file: Vec::new(), from_env_file: vec![file.path().into()] };
        let error = fill(&data, Kind::CONFIG_MAP, &mut json!({})).unwrap_err().to_string();
        assert!(error.contains("duplicate key \"A\" in line 3 of /"), "{error}");
    }
}
