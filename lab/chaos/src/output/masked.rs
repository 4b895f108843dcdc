//! Masks Secrets' values in a file while it is written, and leaves the file's syntax intact.

use std::{
    io::{self, Write},
    path::Path,
};

use trellis_cli_core::redact::Redactor;

use crate::environment::redaction::mask_whole;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Json,
    /// As a scenario is written: with JSON's strings.
    Toml,
    /// HTML or XML.
    Markup,
    Lines,
}

/// Where the JSON that has been written ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Outside,
    InString,
    AfterBackslash,
}

impl Position {
    fn after(self, byte: u8) -> Self {
        match (self, byte) {
            (Self::Outside, b'"') | (Self::AfterBackslash, _) => Self::InString,
            (Self::InString, b'\\') => Self::AfterBackslash,
            (Self::InString, b'"') => Self::Outside,
            _ => self,
        }
    }
}

pub(crate) struct Masked<W> {
    file: W,
    redactor: Redactor,
    syntax: Syntax,
    /// The current line, or in JSON the text since the last comma.
    pending: Vec<u8>,
    position: Position,
}

impl<W: Write> Masked<W> {
    /// The path's extension tells the syntax.
    pub fn new(file: W, path: &Path, redactor: Redactor) -> Self {
        let syntax = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json" | "jsonl") => Syntax::Json,
            Some("toml") => Syntax::Toml,
            Some("html" | "xml") => Syntax::Markup,
            _ => Syntax::Lines,
        };
        Self { file, redactor, syntax, pending: Vec::new(), position: Position::Outside }
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.write_pending()?;
        self.file.flush()
    }

    fn write_pending(&mut self) -> io::Result<()> {
        let text = String::from_utf8_lossy(&self.pending);
        let masked = match self.syntax {
            Syntax::Toml if text.starts_with('#') => mask_whole(&self.redactor, &text),
            Syntax::Json | Syntax::Toml => self.mask_strings(&text),
            Syntax::Markup => self.mask_markup(&text),
            Syntax::Lines => mask_whole(&self.redactor, &text),
        };
        self.pending.clear();
        self.file.write_all(masked.as_bytes())
    }

    /// Leaves keys, numbers and keywords alone.
    fn mask_strings(&self, text: &str) -> String {
        let mut masked = String::new();
        let mut rest = text;
        while let Some(start) = rest.find('"') {
            masked += &rest[..start];
            let mut strings = serde_json::Deserializer::from_str(&rest[start..]).into_iter::<String>();
            let Some(Ok(string)) = strings.next() else { return masked + &mask_whole(&self.redactor, &rest[start..]) };
            let (literal, after) = rest[start..].split_at(strings.byte_offset());
            let safe = mask_whole(&self.redactor, &string);
            if safe == string || after.starts_with(':') {
                masked += literal;
            } else {
                masked += &serde_json::Value::from(safe).to_string();
            }
            rest = after;
        }
        masked + rest
    }

    /// Leaves the names of elements and attributes alone.
    fn mask_markup(&self, text: &str) -> String {
        let mut masked = String::new();
        for piece in text.split_inclusive('>') {
            let (content, tag) = piece.split_at(piece.find('<').unwrap_or(piece.len()));
            masked += &mask_whole(&self.redactor, content);
            for (index, part) in tag.split_inclusive('"').enumerate() {
                let is_attribute_value = index % 2 == 1;
                masked += &if is_attribute_value { mask_whole(&self.redactor, part) } else { part.to_owned() };
            }
        }
        masked
    }
}

impl<W: Write> Write for Masked<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.redactor.bytes() == 0 {
            return self.file.write(bytes);
        }
        for &byte in bytes {
            self.pending.push(byte);
            self.position = self.position.after(byte);
            let ends_value = self.syntax == Syntax::Json && byte == b',' && self.position == Position::Outside;
            if ends_value || byte == b'\n' {
                self.write_pending()?;
            }
        }
        Ok(bytes.len())
    }

    /// What is pending may be the start of a value, so only [`Masked::finish`] writes it.
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_cli_core::redact::ShortWords;

    use super::*;

    #[test]
    fn values_are_masked_and_the_syntax_stays() {
        for (name, content, expected) in [
            ("a.json", r#"{"title":"title","a":[1234,"x,a\"b,<c\n"]}"#, r#"{"title":"***","a":[1234,"x,***\n"]}"#),
            ("a.json", r#"["postgres","postgres://u:secret@db"]"#, r#"["postgres","***"]"#),
            ("a.toml", "# it's \"title\ntitle = [\"title\", 1234]\n", "# it's \"***\ntitle = [\"***\", 1234]\n"),
            ("a.xml", "<title m=\"a&quot;b,&lt;c\">title</title>", "<title m=\"***\">***</title>"),
            ("a.csv", "1,\"a\"\"b,<c\"\nsecret", "1,\"***\"\n***"),
        ] {
            let mut redactor = Redactor::new(ShortWords::Whole);
            for value in ["title", "1234", "a\"b,<c", "postgres://u:secret@db"] {
                redactor.add_value(value.as_bytes(), |_| true);
            }
            let mut written = Vec::new();
            let mut file = Masked::new(&mut written, Path::new(name), redactor);
            content.as_bytes().chunks(3).for_each(|chunk| file.write_all(chunk).unwrap());
            file.finish().unwrap();
            assert_eq!(String::from_utf8(written).unwrap(), expected);
        }
    }
}
