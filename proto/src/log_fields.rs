//! Keeps each log entry on one line, so that quoted text cannot pass for another entry.

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Formats fields as usual, but escapes control characters.
pub struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars()
            .try_for_each(|c| if c.is_control() { write!(out, "{}", c.escape_debug()) } else { out.write_char(c) })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn quoted_text_cannot_start_a_log_line() -> std::io::Result<()> {
        let (reader, writer) = std::io::pipe()?;
        let log = tracing_subscriber::fmt().fmt_fields(super::EscapedFields).with_writer(std::sync::Mutex::new(writer));
        let text = "é\n\r\0";
        tracing::subscriber::with_default(log.finish(), || tracing::warn!(error = %text, "failed: {text}"));
        let logged = std::io::read_to_string(reader)?;
        assert!(logged.ends_with("failed: é\\n\\r\\0 error=é\\n\\r\\0\n"), "{logged}");
        Ok(())
    }
}
