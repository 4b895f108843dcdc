//! The tokens of CEL.

use super::syntax::Issue;
use super::value::{Text, Value};

/// Longer ones first.
const SYMBOLS: [&str; 24] = [
    "&&", "||", "==", "!=", "<=", ">=", "<", ">", "!", "+", "-", "*", "/", "%", "?", ":", ".", ",", "(", ")", "[", "]",
    "{", "}",
];

#[derive(Debug, Clone)]
pub(super) enum Token<'s> {
    /// An identifier or keyword.
    Word(&'s str),
    Symbol(&'static str),
    /// The magnitude of an int, whose range depends on a minus sign before it.
    Int(u64),
    Literal(Value<'static>),
}

/// The tokens with their byte offsets.
pub(super) fn tokens(source: &str) -> Result<Vec<(u32, Token<'_>)>, Issue> {
    let (mut out, mut rest) = (Vec::new(), source.trim_start());
    while !rest.is_empty() {
        let offset = (source.len() - rest.len()) as u32;
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        } else {
            let (token, after) =
                token(rest).map_err(|why| Issue { offset, message: format!("Syntax error: {why}") })?;
            out.push((offset, token));
            rest = after;
        }
        rest = rest.trim_start();
    }
    Ok(out)
}

fn split_while(text: &str, wanted: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !wanted(c)).unwrap_or(text.len()))
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

fn token(text: &str) -> Result<(Token<'_>, &str), &'static str> {
    if starts_with_digit(text.strip_prefix('.').unwrap_or(text)) {
        return number(text).ok_or("invalid number");
    }
    let (word, rest) = split_while(text, |c| c.is_ascii_alphanumeric() || c == '_');
    let prefix = word.to_ascii_lowercase();
    if rest.starts_with(['"', '\'']) && ["", "r", "b", "br"].contains(&prefix.as_str()) {
        let is_bytes = prefix.starts_with('b');
        let (bytes, rest) = quoted(rest, prefix.ends_with('r'), is_bytes)?;
        let value = if is_bytes {
            Value::Bytes(bytes.into())
        } else {
            Value::String(Text::Shared(String::from_utf8_lossy(&bytes).into()))
        };
        return Ok((Token::Literal(value), rest));
    }
    if !word.is_empty() {
        return Ok((Token::Word(word), rest));
    }
    let symbol = SYMBOLS.into_iter().find(|symbol| text.starts_with(symbol)).ok_or("unexpected character")?;
    Ok((Token::Symbol(symbol), &text[symbol.len()..]))
}

fn number(text: &str) -> Option<(Token<'_>, &str)> {
    let (radix, digits) = text.strip_prefix("0x").map_or((10, text), |digits| (16, digits));
    let (whole, after_whole) = split_while(digits, |c| c.is_digit(radix));
    let mut rest = after_whole;
    if let Some(fraction) = rest.strip_prefix('.').filter(|fraction| starts_with_digit(fraction)) {
        rest = split_while(fraction, |c| c.is_ascii_digit()).1;
    }
    if let Some(exponent) = rest.strip_prefix(['e', 'E']) {
        rest = split_while(exponent.strip_prefix(['+', '-']).unwrap_or(exponent), |c| c.is_ascii_digit()).1;
    }
    if rest.len() != after_whole.len() {
        return Some((Token::Literal(Value::Double(text[..text.len() - rest.len()].parse().ok()?)), rest));
    }
    let magnitude = u64::from_str_radix(whole, radix).ok()?;
    Some(match rest.strip_prefix(['u', 'U']) {
        Some(rest) => (Token::Literal(Value::Uint(magnitude)), rest),
        None => (Token::Int(magnitude), rest),
    })
}

fn quoted(text: &str, is_raw: bool, is_bytes: bool) -> Result<(Vec<u8>, &str), &'static str> {
    const UNTERMINATED: &str = "unterminated string";
    let quote = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| text.starts_with(quote)).ok_or(UNTERMINATED)?;
    let (mut out, mut rest) = (Vec::new(), &text[quote.len()..]);
    while !rest.starts_with(quote) {
        let mut c = rest.chars().next().ok_or(UNTERMINATED)?;
        rest = &rest[c.len_utf8()..];
        if c == '\\' && !is_raw {
            (c, rest) = escape(rest).ok_or("invalid escape sequence")?;
            if let Some(byte) = u8::try_from(c).ok().filter(|_| is_bytes) {
                out.push(byte);
                continue;
            }
        }
        out.extend(c.encode_utf8(&mut [0; 4]).bytes());
    }
    Ok((out, &rest[quote.len()..]))
}

/// The character that the text after a backslash stands for.
fn escape(text: &str) -> Option<(char, &str)> {
    let code = |from: usize, to: usize, radix| {
        Some((char::from_u32(u32::from_str_radix(text.get(from..to)?, radix).ok()?)?, text.get(to..)?))
    };
    let c = match text.chars().next()? {
        'x' | 'X' => return code(1, 3, 16),
        'u' => return code(1, 5, 16),
        'U' => return code(1, 9, 16),
        '0'..='3' => return code(0, 3, 8),
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        c @ ('\\' | '?' | '"' | '\'' | '`') => c,
        _ => return None,
    };
    Some((c, &text[1..]))
}
