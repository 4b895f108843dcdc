//! Watches and logs. Each is one `kubectl` process, which is killed when its future is dropped.

use std::{convert::Infallible, process::Stdio, time::Duration};

use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use trellis_model::{
    AnyObject, Resource,
    k8s_openapi::apimachinery::pkg::{apis::meta::v1::Status, version::Info},
};
use trellis_proto::{api::LogsRequest, patience::stretched};

use super::{
    CALL_LIMIT, Kubectl, List, MAX_OUTPUT_BYTES, REPEAT_DELAY, cannot_start, describe, failure, namespace_flag,
    timed_out,
};
use crate::{
    Error, Result,
    base::process::exit_code,
    client::{decode_json, invalid},
};

/// A stream ends by itself after this long, so that none outlives a killed test by more.
const STREAM_LIFETIME: Duration = Duration::from_secs(120);
/// Larger than any object. A longer line arrives in pieces.
const MAX_LINE_BYTES: u64 = 16 << 20;
const MAX_STDERR_BYTES: u64 = 64 << 10;
const GONE: i32 = 410;
const RAW_KEEPS_PATH_SINCE_MINOR: u32 = 34;

/// What a watch has learned about its kind.
#[derive(Debug)]
pub enum Change {
    /// All objects that exist now.
    Listed(Vec<AnyObject>),
    /// A new or modified object.
    Updated(AnyObject),
    /// The last state of a deleted object.
    Deleted(AnyObject),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Versions {
    client_version: Info,
}

#[derive(Deserialize)]
struct WatchEvent {
    r#type: EventType,
    object: Box<RawValue>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

impl Kubectl {
    /// Lists a kind in all namespaces, and then reports every change until an error occurs.
    ///
    /// It sends raw requests, because `kubectl get --watch` neither marks the end of its list nor resumes.
    pub async fn watch(&self, kind: Resource, mut report: impl FnMut(Change)) -> Result<Infallible> {
        let root = if kind.group().is_empty() { "api" } else { "apis" };
        let prefix = self.raw_prefix().await?;
        let collection = format!("--raw={prefix}/{root}/{}/{}", kind.api_version(), kind.plural());
        loop {
            let mut version = {
                let list = List::parse(kind, &self.read(&["get", &collection]).await?)?;
                report(Change::Listed(list.objects(kind)?));
                Some(list.metadata.resource_version.ok_or_else(|| invalid(kind, &"the list has no resourceVersion"))?)
            };
            while let Some(from) = &version {
                let seconds = STREAM_LIFETIME.as_secs();
                let request = format!(
                    "{collection}?watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={from}"
                );
                let next_start = tokio::time::Instant::now() + REPEAT_DELAY;
                let on_line = |line: &[u8]| {
                    version = deliver(kind, line, &mut report)?;
                    Ok(())
                };
                self.stream(&["get", &request], STREAM_LIFETIME + stretched(CALL_LIMIT), on_line).await?;
                tokio::time::sleep_until(next_start).await;
            }
        }
    }

    /// The path of the server's URL, if `--raw` would drop it. A gateway may choose the cluster by that path.
    async fn raw_prefix(&self) -> Result<String> {
        let url = self.read(&["config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}"]).await?;
        let address = url.split_once("://").map_or(url.as_str(), |(_, address)| address).trim().trim_end_matches('/');
        let Some(start) = address.find('/') else { return Ok(String::new()) };
        let versions = serde_json::from_str::<Versions>(&self.read(&["version", "--output=json"]).await?).ok();
        let minor = versions.and_then(|found| found.client_version.minor.trim_end_matches('+').parse::<u32>().ok());
        // If the version is unknown, a doubled path fails, whereas a missing one could reach another cluster.
        let keeps_path = minor.is_some_and(|minor| minor >= RAW_KEEPS_PATH_SINCE_MINOR);
        Ok(if keeps_path { String::new() } else { address[start..].to_owned() })
    }

    pub(in crate::client) async fn logs(&self, request: &LogsRequest, mut add: impl FnMut(&[u8])) -> Result<()> {
        let args = [
            "logs",
            &namespace_flag(&request.namespace),
            &format!("pod/{}", request.pod),
            &format!("--container={}", request.container),
            &format!("--follow={}", request.follow),
            &format!("--previous={}", request.previous),
            &format!("--timestamps={}", request.timestamps),
            &format!("--tail={}", request.tail_lines.map_or(-1, i64::from)),
            &format!("--since={}s", request.since_seconds.unwrap_or(0)),
            &format!("--request-timeout={}s", STREAM_LIFETIME.as_secs()),
        ];
        let on_line = |line: &[u8]| {
            add(line);
            Ok(())
        };
        self.stream(&args, STREAM_LIFETIME + stretched(CALL_LIMIT), on_line).await
    }

    /// Like [`Kubectl::run`], but it can be cancelled.
    async fn read(&self, args: &[&str]) -> Result<String> {
        let mut bytes = Vec::new();
        let on_line = |line: &[u8]| {
            bytes.extend_from_slice(line);
            if bytes.len() as u64 > MAX_OUTPUT_BYTES {
                let why = format!("its output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20);
                return Err(Error::Format { what: format!("kubectl {}", args.join(" ")), why });
            }
            Ok(())
        };
        self.stream(args, stretched(CALL_LIMIT), on_line).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn stream(&self, args: &[&str], limit: Duration, mut on_line: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut command = tokio::process::Command::from(self.command());
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let what = describe(command.as_std());
        let mut child = command.spawn().map_err(cannot_start)?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let lines = async {
            let Some(mut stdout) = stdout.map(BufReader::new) else { return Ok(()) };
            loop {
                let mut line = Vec::new();
                let read = (&mut stdout).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await;
                if read.map_err(Error::io(&what))? == 0 {
                    return Ok::<_, Error>(());
                }
                on_line(&line)?;
            }
        };
        let exit = async {
            let mut printed = Vec::new();
            if let Some(stderr) = stderr {
                stderr.take(MAX_STDERR_BYTES).read_to_end(&mut printed).await.map_err(Error::io(&what))?;
            }
            Ok((child.wait().await.map_err(Error::io(&what))?, printed))
        };
        let ended = tokio::time::timeout(limit, futures::future::try_join(lines, exit)).await;
        let ((), (status, printed)) = ended.map_err(|_| timed_out(what.clone(), limit))??;
        if !status.success() {
            return Err(failure(what, exit_code(status).into(), &String::from_utf8_lossy(&printed)));
        }
        Ok(())
    }
}

/// Reports one event. Returns the version to resume from, or `None` if that has expired.
fn deliver(kind: Resource, line: &[u8], report: &mut impl FnMut(Change)) -> Result<Option<String>> {
    let event: WatchEvent = serde_json::from_slice(line).map_err(|error| invalid(kind, &error))?;
    if event.r#type == EventType::Error {
        let status: Status = serde_json::from_str(event.object.get()).map_err(|error| invalid(kind, &error))?;
        if status.code == Some(GONE) {
            return Ok(None);
        }
        let what = format!("watch {}", kind.plural());
        return Err(Error::Api { what, message: status.message.unwrap_or_default() });
    }
    let object = decode_json(kind, event.object.get().as_bytes())?;
    let version = object.meta().resource_version.clone();
    match event.r#type {
        EventType::Added | EventType::Modified => report(Change::Updated(object)),
        EventType::Deleted => report(Change::Deleted(object)),
        EventType::Bookmark | EventType::Error => {}
    }
    Ok(version)
}
