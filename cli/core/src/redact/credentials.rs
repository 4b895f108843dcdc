//! Finds credentials by what surrounds them in a URL or a configuration file.

use std::ops::Range;

const NAMES: [&str; 10] =
    ["password", "passwd", "pwd", "passphrase", "token", "secret", "apikey", "api_key", "api-key", "access_key"];
/// Bounds the search for the end of each URL.
const MAX_URL_CHARS: usize = 4096;

/// Whether a field or variable of this name holds a credential.
fn is_name(name: &str) -> bool {
    let ending = |known: &str| name.get(name.len().checked_sub(known.len())?..);
    NAMES.iter().any(|known| ending(known).is_some_and(|ending| ending.eq_ignore_ascii_case(known)))
}

/// The values in `password=VALUE` and in `"token": "VALUE"`.
pub(crate) fn assigned(text: &str) -> Vec<Range<usize>> {
    let (mut values, mut from) = (Vec::new(), 0);
    while let Some(at) = text[from..].find(['=', ':']) {
        let name = text[from..from + at].trim_end_matches([' ', '"', '\'']);
        from += at + 1;
        if !is_name(name) {
            continue;
        }
        let rest = text[from..].trim_start_matches([' ', '\\']);
        let quote = rest.chars().next().filter(|c| matches!(c, '"' | '\''));
        let rest = &rest[usize::from(quote.is_some())..];
        let ends = |c: char| quote.map_or(c.is_whitespace() || "&;\"".contains(c), |quote| c == quote || c == '\n');
        let start = text.len() - rest.len();
        from = start + rest.find(ends).unwrap_or(rest.len());
        values.push(start..from);
    }
    values
}

/// Each URL's `USER:PASSWORD`.
pub(crate) fn user_infos(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("://").filter_map(|(at, marker)| {
        let start = at + marker.len();
        let characters = text[start..].chars().take(MAX_URL_CHARS).take_while(|c| !c.is_whitespace() && *c != '"');
        let url = &text[start..start + characters.map(char::len_utf8).sum::<usize>()];
        let authority = url.split('/').next()?;
        // What is not a port is the start of a password with an unescaped slash.
        let is_cut = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
        Some(start..start + authority.rfind('@').or_else(|| url.rfind('@').filter(|_| is_cut))?)
    })
}
