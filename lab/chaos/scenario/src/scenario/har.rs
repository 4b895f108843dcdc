//! Reads the requests of a visit that a browser saved as an HTTP Archive.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use hyper::Uri;
use serde::Deserialize;
use trellis_lab_core::base::text_file;

use super::Http;
use crate::{Error, Result};

const MAX_MEBIBYTES: u64 = 64;
const MAX_ENTRIES: usize = 10_000;
/// Prefixes of the headers that belong to the browser's connection or cache.
const DROPPED_HEADERS: [&str; 9] =
    [":", "accept-encoding", "connection", "content-length", "if-", "proxy-", "sec-", "transfer-encoding", "upgrade"];
const ASSET_TYPES: [&str; 7] = ["image/", "font", "audio/", "video/", "text/css", "javascript", "wasm"];

#[derive(Deserialize)]
struct Archive {
    log: Log,
}

#[derive(Deserialize)]
struct Log {
    entries: Vec<Entry>,
}

#[derive(Deserialize)]
pub struct Entry {
    request: Request,
    #[serde(default)]
    response: Response,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    method: String,
    url: String,
    #[serde(default)]
    headers: Vec<Header>,
    post_data: Option<Body>,
}

#[derive(Deserialize)]
struct Header {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct Body {
    text: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    status: i64,
    content: Content,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Content {
    mime_type: Option<String>,
}

/// Each file is parsed once, because every check of every schedule refers to it.
pub fn read(path: &Path) -> Result<Arc<[Entry]>> {
    static PARSED: Mutex<BTreeMap<PathBuf, Arc<[Entry]>>> = Mutex::new(BTreeMap::new());
    let mut parsed = PARSED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(entries) = parsed.get(path) {
        return Ok(Arc::clone(entries));
    }
    let invalid = |why: String| Error::Format { what: path.display().to_string(), why };
    // The parser's message could quote a credential.
    let Archive { log } = serde_json::from_str(&text_file::read_up_to(path, MAX_MEBIBYTES)?)
        .map_err(|error| invalid(format!("not a HAR file (line {}, column {})", error.line(), error.column())))?;
    if log.entries.len() > MAX_ENTRIES {
        return Err(invalid(format!("{} requests; the limit is {MAX_ENTRIES}", log.entries.len())));
    }
    Ok(Arc::clone(parsed.entry(path.to_owned()).or_insert(log.entries.into())))
}

/// Without parameters such as `;jsessionid=`, which are treated like the query.
pub fn printable_path(url: &Uri) -> &str {
    url.path().split(';').next().unwrap_or_default()
}

impl Entry {
    pub fn method(&self) -> &str {
        &self.request.method
    }

    pub fn body(&self) -> Option<&str> {
        self.request.post_data.as_ref()?.text.as_deref()
    }

    /// `None` for other schemes than HTTP and HTTPS.
    pub fn url(&self) -> Option<Uri> {
        self.request.url.parse().ok().filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")))
    }

    /// What a client without a cache gets. `None` for a failed request or a static file.
    pub fn expected_status(&self) -> Option<i64> {
        let media_type = self.response.content.mime_type.as_deref().unwrap_or_default();
        match self.response.status {
            _ if ASSET_TYPES.iter().any(|asset| media_type.contains(asset)) => None,
            304 => Some(200),
            status => (200..400).contains(&status).then_some(status),
        }
    }

    /// Adds the parts that may hold credentials, unless the check has its own.
    pub(super) fn fill_in(&self, http: &mut Http) {
        let mut headers = BTreeMap::<String, String>::new();
        for Header { name, value } in &self.request.headers {
            let name = name.to_ascii_lowercase().replace(":authority", "host");
            let is_replaced = http.headers.keys().any(|own| own.eq_ignore_ascii_case(&name));
            if !is_replaced && !DROPPED_HEADERS.iter().any(|prefix| name.starts_with(prefix)) {
                // HTTP/2 may send each cookie by itself.
                let earlier = headers.get(&name).filter(|_| name == "cookie");
                let value = earlier.map_or_else(|| value.clone(), |earlier| format!("{earlier}; {value}"));
                headers.insert(name, value);
            }
        }
        http.headers.extend(headers);
        http.body = http.body.take().or(self.body().map(str::to_owned));
        let query = self
            .url()
            .and_then(|url| Some(url.path_and_query()?.as_str().strip_prefix(printable_path(&url))?.to_owned()));
        http.recorded_query = Some(query.filter(|_| !http.path.contains('?')).unwrap_or_default());
    }
}
