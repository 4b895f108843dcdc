//! What verbs print: tables with kubectl's columns, whole objects as JSON or YAML, names.

pub mod columns;
mod console;
pub mod table;

use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write};
use std::sync::{Mutex, PoisonError};

use clap::ValueEnum;
use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::{Handle, RuntimeFlavor};
use trellis_model::jsonpath::Template;

use self::console::Utf8Stream;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::yaml;

/// How objects are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// A table with more columns
    Wide,
    /// Complete objects
    Json,
    /// Complete objects
    Yaml,
    /// One TYPE/NAME per line
    Name,
}

/// The value of `--output` of `get` and of the verbs that write.
#[derive(Clone, Debug)]
pub enum Output {
    /// As one of the formats.
    As(Format),
    /// jsonpath=TEMPLATE or jsonpath-file=FILE
    Found(Template),
    /// custom-columns=HEADER:FIELD,…
    Columns(Vec<(String, Template)>),
}

impl Output {
    /// Whether it prints from whole objects, instead of names or a table.
    pub fn shows_objects(&self) -> bool {
        matches!(self, Self::As(Format::Json | Format::Yaml) | Self::Found(_))
    }
}

/// Parses an [`Output`], so that a bad template is refused before any request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputParser {
    /// For `get`.
    Read,
    /// For the verbs that write. As in kubectl, they have no custom columns.
    Write,
}

impl TypedValueParser for OutputParser {
    type Value = Output;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Output, clap::Error> {
        if value.as_encoded_bytes().starts_with(b"jsonpath-file") {
            return template_file.parse_ref(command, arg, value);
        }
        if value.as_encoded_bytes().starts_with(b"jsonpath") {
            return template.parse_ref(command, arg, value);
        }
        if *self == Self::Read && value.as_encoded_bytes().starts_with(b"custom-columns") {
            return custom_columns.parse_ref(command, arg, value);
        }
        EnumValueParser::<Format>::new().parse_ref(command, arg, value).map(Output::As)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Format::value_variants().iter().filter_map(Format::to_possible_value)))
    }
}

fn template(value: &str) -> Result<Output, String> {
    let text = value.strip_prefix("jsonpath=").filter(|t| !t.is_empty());
    let text = text.ok_or("expected a template, as in jsonpath='{.status.podIP}'")?;
    Template::parse(text).map(Output::Found)
}

const MAX_TEMPLATE_BYTES: u64 = 1 << 20;

fn template_file(value: &str) -> Result<Output, String> {
    let path = value.strip_prefix("jsonpath-file=").filter(|path| !path.is_empty());
    let path = path.ok_or("expected a file, as in jsonpath-file=template.txt")?;
    let text = trellis_proto::text::read_file(path.as_ref(), MAX_TEMPLATE_BYTES);
    let text = text.map_err(|error| format!("{path}: {error}"))?;
    if text.trim().is_empty() {
        return Err(format!("{path} is empty"));
    }
    Template::parse(&text).map(Output::Found)
}

fn custom_columns(value: &str) -> Result<Output, String> {
    let text = value.strip_prefix("custom-columns=").filter(|t| !t.is_empty());
    let text = text.ok_or("expected columns, as in custom-columns=NAME:.metadata.name,IP:.status.podIP")?;
    let column = |text: &str| match text.split_once(':') {
        Some((header, field)) if !field.is_empty() => Template::parse(field).map(|field| (header.to_owned(), field)),
        _ => Err(format!("expected HEADER:FIELD instead of {text:?}")),
    };
    text.split(',').map(column).collect::<Result<_, _>>().map(Output::Columns)
}

/// The cells of an object in columns of one's own.
pub fn custom_row(columns: &[(String, Template)], object: &Value) -> Vec<String> {
    let found = |field: &Template| field.joined(object, ",").ok().filter(|text| !text.is_empty());
    columns.iter().map(|(_, field)| found(field).map_or_else(|| "<none>".to_owned(), columns::one_line)).collect()
}

/// Writes text to stdout. A reader that has gone (`| head`) ends the program quietly.
pub fn print(text: &str) -> Result<(), CliError> {
    write(text.as_bytes())
}

/// As [`print()`], for a key or a token. If the shell has redirected stdout to a file, only its owner can read that.
pub fn print_secret(text: &str) -> Result<(), CliError> {
    trellis_atomic_file::make_private(io::stdout()).map_err(CliError::local)?;
    print(text)
}

/// As [`print()`], for bytes as they come.
pub fn write(data: &[u8]) -> Result<(), CliError> {
    static STREAM: Mutex<Utf8Stream> = Mutex::new(Utf8Stream::new());
    at_the_readers_pace(|| write_chunk(io::stdout().lock(), &STREAM, data)).map_err(|e| CliError::unwritten(&e))
}

/// Passes on a remote process's stderr. A closed stderr must not end the command, so a failure is ignored.
pub fn write_stderr(data: &[u8]) {
    static STREAM: Mutex<Utf8Stream> = Mutex::new(Utf8Stream::new());
    let _ = write_chunk(io::stderr().lock(), &STREAM, data);
}

fn write_chunk(mut out: impl Write + IsTerminal, stream: &Mutex<Utf8Stream>, data: &[u8]) -> io::Result<()> {
    if cfg!(windows) && out.is_terminal() {
        let text = stream.lock().unwrap_or_else(PoisonError::into_inner).convert(data);
        out.write_all(text.as_bytes())?;
    } else {
        out.write_all(data)?;
    }
    out.flush()
}

/// Does what takes as long as a reader likes (`| less`). The connections' tasks go on meanwhile: a server whose
/// keepalive is not answered hangs up, and what it had still to send is lost.
pub fn at_the_readers_pace<T>(write: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|h| h.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(write),
        _ => write(),
    }
}

/// Text that others wrote, for a terminal: its control characters, which could move the cursor or worse, become
/// visible, as `^[`. Lines and tabs stay.
pub fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match u8::try_from(c) {
            Ok(b'\n' | b'\t') => out.push(c),
            Ok(b) if b.is_ascii_control() => out.extend(['^', char::from(b ^ 0x40)]),
            _ if c.is_control() => out.extend(c.escape_default()),
            _ => out.push(c),
        }
    }
    out
}

/// JSON as kubectl prints it: four spaces, keys sorted.
pub fn json_text(value: &Value) -> String {
    let mut out = Vec::new();
    let format = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut ser = serde_json::Serializer::with_formatter(&mut out, format);
    // A Value serialises into memory without any way to fail.
    let _ = yaml::sorted(value).serialize(&mut ser);
    let mut text = String::from_utf8_lossy(&out).into_owned();
    text.push('\n');
    text
}

/// `pod/x`, `deployment.apps/web`.
pub fn name_of(kind: Kind, object: &Value) -> String {
    format!("{}/{}", kind.qualified_singular(), object["metadata"]["name"].as_str().unwrap_or_default())
}

/// Several objects as one, the way kubectl does.
pub fn list_of(items: Vec<Value>) -> Value {
    json!({"apiVersion": "v1", "items": items, "kind": "List", "metadata": {"resourceVersion": ""}})
}

/// Whole objects, one bare or many as a List.
pub fn together(mut items: Vec<Value>, single: bool) -> Value {
    for item in &mut items {
        hide_managed_fields(item);
    }
    match (single, items.len()) {
        (true, 1) => items.swap_remove(0),
        _ => list_of(items),
    }
}

/// The same as text.
pub fn whole(format: Format, items: Vec<Value>, single: bool) -> String {
    let value = together(items, single);
    match format {
        Format::Yaml => yaml::write(&value),
        _ => json_text(&value),
    }
}

/// Objects of which more may follow: each whole, or its name. None: the format is a table's.
pub fn apart(format: Option<Format>, kind: Kind, objects: &[Value]) -> Option<String> {
    let each: Box<dyn Fn(&Value) -> String> = match format {
        Some(Format::Json) => Box::new(|o| whole(Format::Json, vec![o.clone()], true)),
        Some(Format::Yaml) => Box::new(|o| format!("---\n{}", whole(Format::Yaml, vec![o.clone()], true))),
        Some(Format::Name) => Box::new(|o| format!("{}\n", name_of(kind, o))),
        Some(Format::Wide) | None => return None,
    };
    Some(objects.iter().map(each).collect())
}

fn hide_managed_fields(item: &mut Value) {
    if let Some(m) = item["metadata"].as_object_mut() {
        m.shift_remove("managedFields");
    }
}

/// Writes a line to stderr as it is, and ignores a failure.
pub fn print_message(line: &str) {
    drop(std::io::stderr().write_all(format!("{line}\n").as_bytes()));
}

/// An error with its control characters escaped, and its first word in red on a terminal; for stderr.
pub fn coloured_error(text: &str) -> String {
    let text = escaped(text);
    let colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    match text.split_once(':') {
        Some((head, rest)) if colour && !head.contains('\n') => format!("\x1b[31m{head}:\x1b[0m{rest}"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(escaped("a\x1b[2J\r\u{7f}\u{9b}m\n\tü"), "a^[[2J^M^?\\u{9b}m\n\tü");
    }

    #[test]
    fn columns_of_ones_own() {
        let object = json!({"metadata": {"name": "a"}, "l": [{"i": "x"}, {"i": "y\nz"}], "e": []});
        let Ok(Output::Columns(columns)) = custom_columns("custom-columns=N:.metadata.name,I:{.l[*].i},X:x,E:.e[0]")
        else {
            panic!("these are columns")
        };
        assert_eq!(custom_row(&columns, &object), ["a", "x,y...", "<none>", "<none>"]);
        for bad in ["", "=", "=N", "=N:.a,", "=N:{.a"] {
            assert!(custom_columns(&format!("custom-columns{bad}")).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_template_comes_from_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flag = format!("jsonpath-file={}", file.path().display());
        assert!(template_file(&flag).is_err_and(|why| why.ends_with("is empty")));
        std::fs::write(file.path(), "{.kind}\n").unwrap();
        let Ok(Output::Found(template)) = template_file(&flag) else { panic!("this is a template") };
        assert_eq!(template.fill(&json!({"kind": "Pod"})).unwrap(), "Pod\n");
    }

    #[test]
    fn objects_of_which_more_may_follow() {
        let objects = [json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})];
        let shown = |format| apart(format, Kind::EVENT, &objects);
        assert_eq!(shown(Some(Format::Name)).as_deref(), Some("event/a\nevent/b\n"));
        assert_eq!(
            shown(Some(Format::Yaml)).as_deref(),
            Some("---\nmetadata:\n  name: a\n---\nmetadata:\n  name: b\n")
        );
        let json = shown(Some(Format::Json)).unwrap_or_default();
        assert_eq!(yaml::parse(&json), Ok(objects.to_vec()), "no List: nobody knows where it ends");
        assert_eq!((shown(None), shown(Some(Format::Wide))), (None, None));
    }

    #[test]
    fn an_error_shows_control_characters_as_text() {
        assert!(coloured_error("error: spec.\x1b[2Jkey\nnext").ends_with(" spec.^[[2Jkey\nnext"));
    }
}
