//! The requests that a page offers: its links and forms, or the paths in a JSON document.

use std::{collections::BTreeMap, sync::LazyLock};

use regex::Regex;
use serde_json::Value;

const MAX_LINKS: usize = 8;
const MAX_FIELDS: usize = 32;
const MAX_PATH_BYTES: usize = 200;
/// A request with a word that starts like one of these is never sent. One without still needs permission.
const DESTRUCTIVE: &[&str] = &[
    "admin", "cancel", "clean", "clear", "crash", "del", "destroy", "disable", "drop", "edit", "empty", "erase",
    "exit", "flush", "init", "kill", "logout", "panic", "purge", "quit", "remove", "reset", "restart", "restore",
    "save", "seed", "shutdown", "stop", "trash", "truncate", "update", "wipe",
];

static TAG: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?i)<(/?form|a|input|button|textarea|select|option)\b([^>]*)>([^<]*)"));
static ATTRIBUTE: LazyLock<Regex> = LazyLock::new(|| pattern(r#"([\w-]+)\s*=\s*("[^"]*"|'[^']*'|[^\s"']+)"#));
static QUOTED_PATH: LazyLock<Regex> = LazyLock::new(|| pattern(r#""(?:GET |POST )?(/[^"]*)""#));
static FETCHED_PATH: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?:fetch|\.get|getJSON)\(\s*["']([^"']+)["']\s*[,)]"#));
static DECORATION: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?i)</?(b|i|em|strong|span|div|img|svg|path)\b[^>]*>"));
/// As in `/items/{id}`. The test tries the value 1.
static PATH_PARAMETER: LazyLock<Regex> = LazyLock::new(|| pattern(r"\{\w+\}"));
static WORD: LazyLock<Regex> = LazyLock::new(|| pattern("[A-Z]?[a-z]+|[A-Z]+"));

fn sounds_destructive(text: &str) -> bool {
    WORD.find_iter(text).any(|word| DESTRUCTIVE.iter().any(|start| word.as_str().to_lowercase().starts_with(start)))
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the pattern is a valid constant")
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    pub links: Vec<String>,
    pub posts: Vec<Post>,
    /// The paths of the links and forms that are left out for their wording.
    pub destructive: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Post {
    pub path: String,
    pub body: String,
    is_destructive: bool,
}

struct Tag<'a> {
    name: String,
    attributes: BTreeMap<String, String>,
    /// Up to the next tag.
    text: &'a str,
}

impl Tag<'_> {
    fn get(&self, attribute: &str) -> &str {
        self.attributes.get(attribute).map_or("", String::as_str)
    }

    fn is_destructive(&self) -> bool {
        let labels = ["href", "name", "title", "aria-label", "value"].map(|attribute| self.get(attribute));
        labels.into_iter().chain([self.text]).any(sounds_destructive)
    }
}

fn tags(html: &str) -> Vec<Tag<'_>> {
    let attribute = |found: regex::Captures<'_>| {
        (found[1].to_lowercase(), found[2].trim_matches(['"', '\'']).replace("&amp;", "&"))
    };
    let mut tags = Vec::new();
    for (_, [name, attributes, text]) in TAG.captures_iter(html).map(|found| found.extract()) {
        let attributes = ATTRIBUTE.captures_iter(attributes).map(attribute).collect();
        tags.push(Tag { name: name.to_lowercase(), attributes, text });
    }
    tags
}

impl Page {
    pub fn parse(path: &str, body: &str) -> Self {
        let mut page = Self::default();
        if body.trim_start().starts_with(['{', '[']) {
            for found in QUOTED_PATH.captures_iter(body) {
                page.add_link(path, &PATH_PARAMETER.replace_all(&found[1], "1"));
            }
            let document: Value = serde_json::from_str(body).unwrap_or_default();
            let accepts_post = |link: &&String| {
                document["paths"][link.as_str()]["post"].is_object() || body.contains(&format!("\"POST {link}\""))
            };
            let posts = page.links.iter().filter(accepts_post);
            page.posts =
                posts.map(|path| Post { path: path.clone(), body: "{}".into(), is_destructive: false }).collect();
            return page;
        }
        FETCHED_PATH.captures_iter(body).for_each(|found| page.add_link(path, &found[1]));
        let plain = DECORATION.replace_all(body, " ");
        let tags = tags(&plain);
        for (index, tag) in tags.iter().enumerate() {
            if tag.name == "a" && tag.is_destructive() {
                page.destructive.extend(resolve(path, tag.get("href")));
            } else if tag.name == "a" {
                page.add_link(path, tag.get("href"));
            } else if tag.name == "form" && tag.get("method").eq_ignore_ascii_case("post") {
                page.posts.extend(submit(path, tag, &tags[index + 1..]));
            }
        }
        page.destructive.extend(page.posts.extract_if(.., |post| post.is_destructive).map(|post| post.path));
        page
    }

    fn add_link(&mut self, base: &str, reference: &str) {
        let Some(link) = resolve(base, reference) else { return };
        let path = route(link.split('?').next().unwrap_or_default());
        let extension = path.rsplit('/').next().and_then(|file| Some(file.rsplit_once('.')?.1.to_owned()));
        let is_page = extension.is_none_or(|extension| ["html", "php", "jsp", "aspx"].contains(&extension.as_str()));
        let is_new = self.links.iter().all(|other| route(other) != route(&link));
        if is_page && is_new && self.links.len() < MAX_LINKS && !sounds_destructive(&link) {
            self.links.push(link);
        }
    }
}

/// The same for addresses that differ only in an identifier. `/?p=1` is another page than `/`.
pub(super) fn route(address: &str) -> String {
    let general = |part: &str| if part.contains(|c: char| c.is_ascii_digit()) { "*" } else { part }.to_owned();
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    let path = Vec::from_iter(path.split('/').map(general)).join("/");
    let parameter = |pair: &str| Vec::from_iter(pair.split('=').map(general)).join("=");
    let parameters = Vec::from_iter(query.split('&').filter(|pair| !pair.is_empty()).map(parameter));
    if parameters.is_empty() { path } else { format!("{path}?{}", parameters.join("&")) }
}

/// `None` for another server, and for unusual characters.
pub(super) fn resolve(base: &str, reference: &str) -> Option<String> {
    let reference = reference.split('#').next().unwrap_or_default().trim_start_matches("./");
    let is_plain = reference.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.~?=&+,%".contains(c));
    if !is_plain || reference.starts_with("//") || reference.contains("..") || reference.len() > MAX_PATH_BYTES {
        return None;
    }
    let file = base.split('?').next().unwrap_or_default();
    Some(match reference.chars().next() {
        None => base.to_owned(),
        Some('/') => reference.to_owned(),
        Some('?') => format!("{file}{reference}"),
        Some(_) => format!("{}/{reference}", file.rsplit_once('/')?.0),
    })
}

/// Fills in a form and presses its first button.
fn submit(base: &str, form: &Tag<'_>, following: &[Tag<'_>]) -> Option<Post> {
    let path = resolve(base, form.get("action"))?;
    let (mut fields, mut button) = (BTreeMap::new(), None);
    for (index, tag) in following.iter().take_while(|tag| !tag.name.ends_with("form")).enumerate() {
        let value = match (tag.name.as_str(), tag.get("type")) {
            (_, "password" | "file") => return None,
            ("a" | "option", _) | (_, "checkbox" | "reset" | "button") => continue,
            ("button", _) | (_, "submit") if button.is_some() => continue,
            ("button", _) | (_, "submit") => button.insert(tag).get("value"),
            ("select", _) => {
                let option = following.get(index + 1)?;
                option.attributes.get("value").map_or(option.text.trim(), String::as_str)
            }
            (_, kind) if kind == "hidden" || !tag.get("value").is_empty() => tag.get("value"),
            (_, "number") => "1",
            (_, "email") => "chaos@example.com",
            _ => "chaos",
        };
        if !tag.get("name").is_empty() && fields.len() < MAX_FIELDS {
            fields.entry(tag.get("name")).or_insert(value);
        }
    }
    let pairs: Vec<String> = fields.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
    let is_destructive = button.is_some_and(Tag::is_destructive)
        || fields.contains_key("_method")
        || fields.into_values().chain([path.as_str()]).any(sounds_destructive);
    Some(Post { path, body: pairs.join("&"), is_destructive })
}

fn encode(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
