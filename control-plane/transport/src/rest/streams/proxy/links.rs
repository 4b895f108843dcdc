//! Rewrites the links of a proxied HTML page that point to its own server, so that they lead through the proxy.

use std::io::Read as _;
use std::ops::Range;

use axum::body::Body;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures::{StreamExt as _, stream};
use html5gum::emitters::callback::{CallbackEmitter, CallbackEvent};
use html5gum::{Span, Tokenizer};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};

use crate::rest::Response;

/// A larger page, compressed or not, passes unchanged.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// The attributes whose value is a URL.
const URL_ATTRIBUTES: [&str; 15] = [
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];

/// Where a page came from, and the path under which the proxy serves that server.
pub(super) struct Origin {
    pub authority: String,
    pub prefix: String,
}

pub(super) async fn rewrite(response: Response, origin: Origin) -> Response {
    let prefix_is_text = origin.prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:.-_%".contains(&byte));
    if !is_html(response.headers()) || response.status() == StatusCode::PARTIAL_CONTENT || !prefix_is_text {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let (mut page, mut rest) = (Vec::new(), body.into_data_stream());
    while let Some(chunk) = rest.next().await {
        match chunk {
            Ok(data) if page.len() + data.len() <= MAX_PAGE_BYTES => page.extend_from_slice(&data),
            last => {
                let read = stream::iter([Ok(page.into()), last]);
                return Response::from_parts(head, Body::from_stream(read.chain(rest)));
            }
        }
    }
    let page = Bytes::from(page);
    let (received, encoding) = (page.clone(), head.headers.get(CONTENT_ENCODING).cloned());
    let rewritten = tokio::task::spawn_blocking(move || match encoding {
        None => with_prefix(&received, &origin),
        Some(encoding) if encoding == "gzip" => with_prefix(&gunzip(&received)?, &origin),
        Some(_) => None,
    });
    let Ok(Some(rewritten)) = rewritten.await else { return Response::from_parts(head, page.into()) };
    head.headers.remove(CONTENT_ENCODING);
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, rewritten.into())
}

fn is_html(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    content_type.split(';').next().is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case("text/html"))
}

fn gunzip(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut page = Vec::new();
    MultiGzDecoder::new(compressed).take(MAX_PAGE_BYTES as u64 + 1).read_to_end(&mut page).ok()?;
    (page.len() <= MAX_PAGE_BYTES).then_some(page)
}

/// `None` if the page has no link to rewrite.
fn with_prefix(page: &[u8], origin: &Origin) -> Option<Vec<u8>> {
    let (mut out, mut copied) = (Vec::new(), 0);
    for link in links(page) {
        let Some(path) = page.get(link.clone()).and_then(|url| local_path(url, origin)) else { continue };
        out.extend([page.get(copied..link.start)?, origin.prefix.as_bytes(), path].concat());
        copied = link.end;
    }
    (copied > 0).then(|| [&out, &page[copied..]].concat())
}

/// The positions of the URLs in a page, in order.
fn links(page: &[u8]) -> Vec<Range<usize>> {
    let mut is_url = false;
    let mut emitter = CallbackEmitter::new(|event: CallbackEvent<'_>, span: Span<usize>| match event {
        CallbackEvent::AttributeName { name } => {
            is_url = URL_ATTRIBUTES.iter().any(|known| known.as_bytes() == name);
            None
        }
        CallbackEvent::AttributeValue { .. } if is_url => Some(span.start..span.end),
        _ => None,
    });
    // The text of a script is not markup.
    emitter.naively_switch_states(true);
    Tokenizer::new_with_emitter(page, emitter).flatten().collect()
}

/// The absolute path of a URL on the page's own server, unless it leads through the proxy already.
fn local_path<'a>(url: &'a [u8], origin: &Origin) -> Option<&'a [u8]> {
    let on_server = |scheme: &str| url.strip_prefix(scheme.as_bytes())?.strip_prefix(origin.authority.as_bytes());
    let path = ["http://", "https://", "//"].into_iter().find_map(on_server).unwrap_or(url);
    let is_local = path.starts_with(b"/") && !path.starts_with(b"//");
    (is_local && !path.starts_with(origin.prefix.as_bytes())).then_some(path)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write as _;

    use super::*;

    async fn proxied(content_type: &str, encoding: Option<&str>, body: Vec<u8>) -> Vec<u8> {
        let mut response = http::Response::builder().header(CONTENT_TYPE, content_type);
        if let Some(encoding) = encoding {
            response = response.header(CONTENT_ENCODING, encoding);
        }
        let origin = Origin { authority: "10.0.0.1:80".into(), prefix: "/p".into() };
        let response = rewrite(response.body(body.into()).unwrap(), origin).await;
        axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap().into()
    }

    #[tokio::test]
    async fn only_links_to_the_same_server_are_rewritten() {
        for (page, expected) in [
            (r#"<a href="/a?b=1&amp;c">/a</a>"#, r#"<a href="/p/a?b=1&amp;c">/a</a>"#),
            ("<IMG alt='/x' SRC='/i'><form action=/f>", "<IMG alt='/x' SRC='/p/i'><form action=/p/f>"),
            (r#"<a href="http://10.0.0.1:80/a">"#, r#"<a href="/p/a">"#),
        ] {
            let received = proxied("text/html; charset=utf-8", None, page.into()).await;
            assert_eq!(String::from_utf8_lossy(&received), expected);
        }
        for page in [
            r#"<a href="a"><a href="//other/a"><a href="http://10.0.0.1:8080/a"><a href="/p/a">"#,
            r#"<script>"<a href='/a'>"</script><!-- <a href="/a"> -->"#,
        ] {
            assert_eq!(proxied("text/html", None, page.into()).await, page.as_bytes());
        }
    }

    #[tokio::test]
    async fn compressed_pages_are_rewritten_and_large_ones_pass() {
        let link = br#"<a href="/a">"#.to_vec();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&link).unwrap();
        assert_eq!(proxied("text/html", Some("gzip"), gzip.finish().unwrap()).await, br#"<a href="/p/a">"#);
        assert_eq!(proxied("text/plain", None, link.clone()).await, link);
        let large = [link, vec![b' '; MAX_PAGE_BYTES]].concat();
        assert!(proxied("text/html", None, large.clone()).await == large);
    }
}
