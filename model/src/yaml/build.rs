//! Builds JSON values from libyaml's events: anchors, merge keys, duplicate keys and limits.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::io::BufReader;

use libyaml_safer::{Event, EventData, Mark, Parser, ScalarStyle};
use serde_json::{Map, Value};

use super::{Document, DuplicateKey, Reader, scalar};

/// Deepest nesting of mappings and sequences.
const MAX_DEPTH: usize = 100;
/// Approximate memory of one value, not counting its text.
const NODE_BYTES: usize = 64;
/// Replaces `!` while parsing; see [`mask_tags_before_commas`]. A Unicode noncharacter.
const MASK: char = '\u{fdd0}';

/// Parses `text`, which follows `lines_before` lines in its file. An error ends the list. `copied` counts the bytes that
/// aliases have copied, which stops documents that expand exponentially.
pub fn documents(text: &str, lines_before: u64, reader: Reader, copied: &mut usize) -> Vec<Result<Document, String>> {
    if let Some((at, c)) = text.char_indices().find(|(_, c)| !is_printable(*c)) {
        let line = lines_before + 1 + text[..at].matches('\n').count() as u64;
        return vec![Err(format!("line {line}: control character U+{:04X} is not allowed", u32::from(c)))];
    }
    let masked = mask_tags_before_commas(text);
    let mut parser = Parser::new();
    parser.set_input(BufReader::with_capacity(masked.len().clamp(16, 8192), masked.as_bytes()));
    let mut builder = Builder {
        parser,
        text,
        masked: matches!(masked, Cow::Owned(_)),
        lines_before,
        reader,
        copied,
        as_text: false,
        anchors: HashMap::new(),
        duplicates: Vec::new(),
    };
    let mut out = Vec::new();
    while let Some(document) = builder.document().transpose() {
        let failed = document.is_err();
        out.push(document);
        if failed {
            break;
        }
    }
    out
}

fn is_printable(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | '\u{85}') || !(c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'))
}

/// libyaml-safer 0.3 panics on a tag that a comma follows directly, as in `[test, !, -f, x]`. Masking such a `!`
/// makes the word a string there, and changes nothing inside scalars and comments.
fn mask_tags_before_commas(text: &str) -> Cow<'_, str> {
    let is_suspect = |word: &str| match word.find('!').map(|at| &word[at..]) {
        Some(tag) if tag.starts_with("!<") && tag.matches('!').count() == 1 => tag.contains(">,"),
        Some(tag) => tag.contains(','),
        None => false,
    };
    let words = || text.split_inclusive([' ', '\t', '\n', '\r']);
    if !text.contains('!') || !words().any(is_suspect) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for word in words() {
        let end = word.rfind(',').filter(|_| is_suspect(word)).unwrap_or(0);
        out.extend(word[..end].chars().map(|c| if c == '!' { MASK } else { c }));
        out.push_str(&word[end..]);
    }
    Cow::Owned(out)
}

struct Builder<'a> {
    parser: Parser<BufReader<&'a [u8]>>,
    text: &'a str,
    masked: bool,
    lines_before: u64,
    reader: Reader,
    copied: &'a mut usize,
    /// Whether the current node is below one of the reader's text keys.
    as_text: bool,
    anchors: HashMap<String, (Value, Size)>,
    duplicates: Vec<DuplicateKey>,
}

#[derive(Clone, Copy)]
struct Size {
    bytes: usize,
    depth: usize,
}

fn size(value: &Value) -> Size {
    let add = |sum: Size, child: Size, key: usize| Size {
        bytes: sum.bytes + child.bytes + key,
        depth: sum.depth.max(child.depth + 1),
    };
    let own = Size { bytes: NODE_BYTES + value.as_str().map_or(0, str::len), depth: 0 };
    match value {
        Value::Array(items) => items.iter().fold(own, |sum, v| add(sum, size(v), 0)),
        Value::Object(fields) => fields.iter().fold(own, |sum, (k, v)| add(sum, size(v), k.len())),
        _ => own,
    }
}

impl Builder<'_> {
    fn at(&self, mark: Mark, what: impl std::fmt::Display) -> String {
        format!("line {}, column {}: {what}", self.lines_before + mark.line + 1, mark.column + 1)
    }

    fn next(&mut self) -> Result<Event, String> {
        self.parser.parse().map_err(|e| {
            let Some(mark) = e.problem_mark() else { return e.problem().to_owned() };
            let line = self.text.lines().nth(usize::try_from(mark.line).unwrap_or(usize::MAX)).unwrap_or_default();
            let indent = &line[..line.len() - line.trim_start().len()];
            let hint = if indent.contains('\t') { "; YAML is indented with spaces, not tabs" } else { "" };
            let context = e.context().zip(e.context_mark()).filter(|(text, _)| !text.is_empty());
            let context = context.map(|(text, m)| format!(" ({text} at line {})", self.lines_before + m.line + 1));
            self.at(mark, format!("{}{}{hint}", e.problem(), context.unwrap_or_default()))
        })
    }

    fn document(&mut self) -> Result<Option<Document>, String> {
        loop {
            match self.next()?.data {
                EventData::StreamEnd => return Ok(None),
                EventData::DocumentStart { .. } => break,
                _ => {}
            }
        }
        self.anchors.clear();
        let first = self.next()?;
        let value = self.node(first, 0)?;
        // Reads the end of the document, which fails if anything else follows.
        self.next()?;
        Ok(Some(Document { value, duplicates: std::mem::take(&mut self.duplicates) }))
    }

    fn charge(&mut self, bytes: usize, mark: Mark) -> Result<(), String> {
        *self.copied = self.copied.saturating_add(bytes);
        let limit = self.reader.max_alias_bytes;
        if *self.copied > limit {
            return Err(self.at(mark, format!("aliases expand to more than {} MiB", limit >> 20)));
        }
        Ok(())
    }

    fn check_depth(&self, depth: usize, mark: Mark) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(self.at(mark, format!("the document is nested more than {MAX_DEPTH} levels deep")));
        }
        Ok(())
    }

    fn node(&mut self, event: Event, depth: usize) -> Result<Value, String> {
        let mark = event.start_mark;
        self.check_depth(depth, mark)?;
        let (anchor, value) = match event.data {
            EventData::Alias { anchor } => {
                let Some(&(_, size)) = self.anchors.get(&anchor) else {
                    return Err(self.at(mark, format!("unknown anchor {anchor:?}; quote a string that starts with *")));
                };
                self.check_depth(depth + size.depth, mark)?;
                self.charge(size.bytes, mark)?;
                return Ok(self.anchors[&anchor].0.clone());
            }
            EventData::Scalar { anchor, tag, value, style, .. } => {
                let text = if self.masked { value.replace(MASK, "!") } else { value };
                let resolved = match tag {
                    Some(tag) => scalar::tagged(&tag, text),
                    None if style == ScalarStyle::Plain => match scalar::plain(&text) {
                        Ok(Value::Bool(_) | Value::Number(_)) if self.as_text => Ok(Value::String(text)),
                        resolved => resolved,
                    },
                    None => Ok(Value::String(text)),
                };
                (anchor, resolved.map_err(|why| self.at(mark, why))?)
            }
            EventData::SequenceStart { anchor, .. } => (anchor, self.sequence(depth)?),
            EventData::MappingStart { anchor, .. } => (anchor, self.mapping(depth)?),
            _ => return Err(self.at(mark, "expected a value")),
        };
        if let Some(anchor) = anchor {
            let size = size(&value);
            self.charge(size.bytes, mark)?;
            self.anchors.insert(anchor, (value.clone(), size));
        }
        Ok(value)
    }

    fn sequence(&mut self, depth: usize) -> Result<Value, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event { data: EventData::SequenceEnd, .. } => return Ok(Value::Array(items)),
                event => items.push(self.node(event, depth + 1)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, String> {
        let mut fields = Map::new();
        // Keys that came from `<<`: overriding them is the point of merging.
        let mut merged = HashSet::new();
        loop {
            let event = self.next()?;
            let mark = event.start_mark;
            let is_merge = match &event.data {
                EventData::MappingEnd => return Ok(Value::Object(fields)),
                EventData::Scalar { value, style: ScalarStyle::Plain, tag, .. } => {
                    value == "<<" && tag.as_deref().is_none_or(|t| t.ends_with(":merge"))
                }
                _ => false,
            };
            let key = match self.node(event, depth + 1)? {
                Value::String(key) => key,
                key @ (Value::Bool(_) | Value::Number(_)) => key.to_string(),
                Value::Null => return Err(self.at(mark, "a mapping key cannot be null; quote it")),
                _ => return Err(self.at(mark, "a mapping key must be a string; is this an unrendered {{ template }}?")),
            };
            let event = self.next()?;
            let outer = self.as_text;
            self.as_text |= self.reader.text_keys.contains(&key.as_str());
            let value = self.node(event, depth + 1)?;
            self.as_text = outer;
            let pairs = match (is_merge, value) {
                (false, value) => vec![(key, value)],
                (true, value) => merge_source(value).ok_or_else(|| self.at(mark, "<< needs one or more mappings"))?,
            };
            for (key, value) in pairs {
                let was_merged = if is_merge { !merged.insert(key.clone()) } else { merged.remove(&key) };
                if fields.contains_key(&key) && !was_merged {
                    let position = Some((self.lines_before + mark.line + 1, mark.column + 1));
                    self.duplicates.push(DuplicateKey { key: key.clone(), position });
                }
                fields.insert(key, value);
            }
        }
    }
}

/// The pairs that `<<` inserts, in order. Earlier mappings of a list take precedence, so they come last.
fn merge_source(value: Value) -> Option<Vec<(String, Value)>> {
    let sources = match value {
        Value::Array(list) => list,
        one => vec![one],
    };
    let mut pairs = Vec::new();
    for source in sources.into_iter().rev() {
        let Value::Object(fields) = source else { return None };
        pairs.extend(fields);
    }
    Some(pairs)
}
