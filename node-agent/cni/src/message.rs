//! Shortens a plugin's text for an Event, which holds 1,024 bytes, without losing the cause.

/// A panic has its cause at the start, and a chain of wrapped errors at the end.
const HEAD_BYTES: usize = 200;
const TAIL_BYTES: usize = 500;

/// One bounded line without control characters.
pub(crate) fn quote(text: impl AsRef<[u8]>) -> String {
    let text = String::from_utf8_lossy(text.as_ref());
    let line = without_request(&text).trim().replace(char::is_control, " ");
    if line.len() <= HEAD_BYTES + TAIL_BYTES {
        return line;
    }
    let head = &line[..line.floor_char_boundary(HEAD_BYTES)];
    let tail = &line[line.ceil_char_boundary(line.len() - TAIL_BYTES)..];
    format!("{head} ... {tail}")
}

/// The Multus daemon's error is between a dump of its arguments and one of its configuration.
fn without_request(text: &str) -> &str {
    let Some((error, _configuration)) = text.rsplit_once(": StdinData: ") else { return text };
    error.split_once(" ERRORED: ").map_or(error, |(_arguments, cause)| cause.strip_suffix('\'').unwrap_or(cause))
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn a_long_error_keeps_its_cause() {
        let filler = "\u{20ac}".repeat(1000);
        let line = quote(format!("cannot add {filler}: Link not found"));
        assert!(line.starts_with("cannot add") && line.ends_with(": Link not found") && line.len() < 720, "{line}");
        assert_eq!(quote(format!("400: '{filler} ERRORED: Link not found\n': StdinData: {filler}")), "Link not found");
    }
}
