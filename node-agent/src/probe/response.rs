//! Reads an HTTP/1 response by the rules of Go's client, so that a probe passes here exactly if it does under the
//! kubelet. HTTP libraries are stricter in some places and more lenient in others.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// How much of a body is read.
pub(super) const BODY_MAX_BYTES: usize = 10 * 1024;
/// For all status lines and headers of one response.
const HEAD_MAX_BYTES: u64 = 1 << 20;
const CHUNK_LINE_MAX_BYTES: u64 = 4096;
/// How much of a malformed line an error quotes.
const QUOTED_CHARS: usize = 80;

#[derive(Debug, thiserror::Error)]
pub(super) enum ResponseError {
    #[error("{}", super::run::describe(.0))]
    Io(#[from] io::Error),
    #[error("unexpected EOF")]
    Truncated,
    #[error("the response headers exceed {HEAD_MAX_BYTES} bytes")]
    HeadTooLarge,
    #[error("malformed {what} {text:?}")]
    Malformed { what: &'static str, text: String },
}

fn malformed(what: &'static str, text: &str) -> ResponseError {
    ResponseError::Malformed { what, text: text.chars().take(QUOTED_CHARS).collect() }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

#[derive(Debug)]
pub(super) struct Head {
    pub status: u16,
    pub location: Option<String>,
    framing: Framing,
}

/// Skips informational responses.
pub(super) async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, ResponseError> {
    let mut limited = stream.take(HEAD_MAX_BYTES);
    loop {
        match read_one_head(&mut limited).await {
            Ok(head) if (100..200).contains(&head.status) && head.status != 101 => {}
            Err(ResponseError::Truncated) if limited.limit() == 0 => return Err(ResponseError::HeadTooLarge),
            other => return other,
        }
    }
}

async fn read_one_head(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, ResponseError> {
    let status_line = read_line(stream).await?;
    let (version, status) = parse_status_line(&status_line).ok_or_else(|| malformed("HTTP response", &status_line))?;
    let mut headers: Vec<(String, String)> = Vec::new();
    loop {
        let line = read_line(stream).await?;
        if line.is_empty() {
            break;
        }
        let has_control = line.chars().any(|c| c.is_ascii_control() && c != '\t');
        let is_continuation = line.starts_with([' ', '\t']);
        match (headers.last_mut(), line.split_once(':')) {
            (Some((_, value)), _) if is_continuation && !has_control => *value = format!("{value} {}", line.trim()),
            (_, Some((name, value))) if !is_continuation && !has_control && is_header_name(name) => {
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
            _ => return Err(malformed("MIME header line", &line)),
        }
    }
    let values = |wanted: &str| -> Vec<&str> {
        headers.iter().filter(|(name, _)| name == wanted).map(|(_, value)| value.trim()).collect()
    };
    let encodings = if version >= (1, 1) { values("transfer-encoding") } else { Vec::new() };
    let framing = framing(&encodings, &values("content-length"))?;
    let has_body = !matches!(status, 100..200 | 204 | 304);
    Ok(Head {
        status,
        location: values("location").first().filter(|value| !value.is_empty()).map(|value| (*value).to_owned()),
        framing: if has_body { framing } else { Framing::Length(0) },
    })
}

fn parse_status_line(line: &str) -> Option<((u8, u8), u16)> {
    let (protocol, rest) = line.split_once(' ')?;
    let &[major @ b'0'..=b'9', b'.', minor @ b'0'..=b'9'] = protocol.strip_prefix("HTTP/")?.as_bytes() else {
        return None;
    };
    let code = rest.trim_start_matches(' ').split(' ').next().filter(|code| code.len() == 3)?;
    Some(((major - b'0', minor - b'0'), code.parse().ok()?))
}

/// A token, in which Go also tolerates spaces.
fn is_header_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || " !#$%&'*+-.^_`|~".contains(c))
}

fn framing(encodings: &[&str], lengths: &[&str]) -> Result<Framing, ResponseError> {
    let length = match lengths.first() {
        None => None,
        Some(first) => {
            let is_valid = !first.starts_with('+') && lengths.iter().all(|other| other == first);
            let length = first.parse().ok().filter(|_| is_valid);
            Some(length.ok_or_else(|| malformed("Content-Length", &lengths.join(", ")))?)
        }
    };
    match encodings {
        [] => Ok(length.map_or(Framing::UntilClose, Framing::Length)),
        [only] if only.eq_ignore_ascii_case("chunked") => Ok(Framing::Chunked),
        _ => Err(malformed("Transfer-Encoding", &encodings.join(", "))),
    }
}

/// Reads the first [`BODY_MAX_BYTES`].
pub(super) async fn read_body(stream: &mut (impl AsyncBufRead + Unpin), head: &Head) -> Result<Vec<u8>, ResponseError> {
    let mut body = Vec::new();
    match head.framing {
        Framing::Length(length) => append(stream, length, &mut body).await?,
        Framing::UntilClose => match append(stream, u64::MAX, &mut body).await {
            Ok(()) | Err(ResponseError::Truncated) => {}
            // Many TLS servers end such a body by closing the socket without close_notify.
            Err(ResponseError::Io(error)) if error.kind() == ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error),
        },
        Framing::Chunked => loop {
            let line = read_line(&mut stream.take(CHUNK_LINE_MAX_BYTES)).await?;
            let digits = line.split(';').next().unwrap_or_default().trim_end();
            let length = u64::from_str_radix(digits, 16).map_err(|_| malformed("chunk length", &line))?;
            append(stream, length, &mut body).await?;
            if length == 0 || body.len() == BODY_MAX_BYTES {
                break;
            }
            let rest = read_line(&mut stream.take(CHUNK_LINE_MAX_BYTES)).await?;
            if !rest.is_empty() {
                return Err(malformed("end of a chunk", &rest));
            }
        },
    }
    Ok(body)
}

/// Appends `length` bytes, or as many as still fit.
async fn append(
    stream: &mut (impl AsyncBufRead + Unpin),
    length: u64,
    body: &mut Vec<u8>,
) -> Result<(), ResponseError> {
    let wanted = length.min((BODY_MAX_BYTES - body.len()) as u64);
    let read = stream.take(wanted).read_to_end(body).await?;
    if (read as u64) < wanted { Err(ResponseError::Truncated) } else { Ok(()) }
}

async fn read_line(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<String, ResponseError> {
    let mut bytes = Vec::new();
    stream.read_until(b'\n', &mut bytes).await?;
    let line = bytes.strip_suffix(b"\n").ok_or(ResponseError::Truncated)?;
    Ok(String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line)).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(response: &str) -> Result<(u16, String), ResponseError> {
        let mut stream = response.as_bytes();
        let head = read_head(&mut stream).await?;
        let body = read_body(&mut stream, &head).await?;
        Ok((head.status, String::from_utf8_lossy(&body).into_owned()))
    }

    #[tokio::test]
    async fn odd_responses_that_go_accepts() {
        for response in [
            "HTTP/1.1 200 OK\r\nServed By: me\r\nContent-Length: 2\r\n\r\nok and more",
            "HTTP/1.1 200 OK\r\nContent-Length : 9\r\n\r\nok",
            "HTTP/1.1 200\nFolded: a\n\tb\nText: é\n\nok",
            "HTTP/2.0   200 OK\r\nContent-Length: 2\r\ncontent-length: 2\r\n\r\nok",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: gzip\r\n\r\nok",
            "HTTP/1.1 100 Go on\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n1;x\r\no\r\n1\r\nk\r\n0\r\n\r\n",
        ] {
            assert_eq!(read(response).await.ok(), Some((200, "ok".to_owned())), "{response:?}");
        }
    }

    #[tokio::test]
    async fn responses_that_go_refuses() {
        let oversized = format!("HTTP/1.1 200 OK\r\nLarge: {}\r\n\r\n", "x".repeat(1 << 20));
        for (response, error) in [
            ("SSH-2.0\r\n", "malformed HTTP response"),
            ("HTTP/1.1 2000 OK\r\n\r\n", "malformed HTTP response"),
            ("HTTP/1.1 200 OK\r\nno colon\r\n\r\n", "malformed MIME header"),
            ("HTTP/1.1 200 OK\r\n Indented: first\r\n\r\n", "malformed MIME header"),
            ("HTTP/1.1 200 OK\r\nA(b): c\r\n\r\n", "malformed MIME header"),
            ("HTTP/1.1 200 OK\r\nA: \x01\r\n\r\n", "malformed MIME header"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nok", "malformed Content-Length"),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n", "malformed Transfer-Encoding"),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nok\r\n", "malformed chunk"),
            ("HTTP/1.1 200 OK\r\n", "unexpected EOF"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", "unexpected EOF"),
            (oversized.as_str(), "the response headers exceed"),
        ] {
            let result = read(response).await;
            assert!(result.as_ref().is_err_and(|found| found.to_string().starts_with(error)), "{error}: {result:?}");
        }
    }
}
