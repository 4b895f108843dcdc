//! Image names: `[registry[:port]/]path[:tag][@digest]`, by the grammar of the OCI distribution specification
//! and Docker's defaults. Pure.
//!
//! oci-spec reads them too, with a regular expression that keeps some 12 MiB for the rest of the process' life and
//! cannot say which part is wrong. It is this module's oracle in the tests.

use oci_client::Reference;

use crate::ImageError;

/// Docker Hub's name in docker's own configuration files.
pub const HUB_IN_CONFIG: &str = "index.docker.io";
/// Its name in full image names.
pub const HUB: &str = "docker.io";
/// The specification's limits.
const PATH_MAX_BYTES: usize = 255;
const TAG_MAX_BYTES: usize = 128;
/// Algorithms, and the hexadecimal digits of their sums.
const DIGESTS: [(&str, usize); 3] = [("sha256", 64), ("sha384", 96), ("sha512", 128)];

/// Takes a name apart and fills in what it leaves out: registry, `library/`, `latest`.
pub(crate) fn parse(name: &str) -> Result<Reference, ImageError> {
    let check = |part: &str, value: Option<&str>, valid: fn(&str) -> bool, rule: &str| match value {
        Some(value) if !valid(value) => {
            Err(ImageError::Name { name: name.to_owned(), reason: format!("its {part} {value:?} must be {rule}") })
        }
        _ => Ok(()),
    };
    let (rest, digest) = cut(name, '@');
    let (registry, rest) = match rest.split_once('/') {
        Some((HUB_IN_CONFIG, rest)) => (HUB, rest),
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (first, rest),
        _ => (HUB, rest),
    };
    let (path, tag) = cut(rest, ':');
    check("registry", Some(registry), is_registry, "a host's name or IPv4 address, with or without a port")?;
    check("repository", Some(path), is_path, "1 to 255 lowercase letters and digits, with / . _ or - between them")?;
    check("tag", tag, is_tag, "1 to 128 letters, digits, _ . or -, and begin with neither . nor -")?;
    check("digest", digest, is_digest, "sha256: and 64 hexadecimal digits (sha384: 96, sha512: 128)")?;
    let path = if registry == HUB && !path.contains('/') { format!("library/{path}") } else { path.to_owned() };
    check("repository", Some(path.as_str()), is_path, "at most 255 bytes long, including library/")?;
    Ok(match (tag, digest) {
        (Some(tag), Some(digest)) => Reference::with_tag_and_digest(registry.into(), path, tag.into(), digest.into()),
        (None, Some(digest)) => Reference::with_digest(registry.into(), path, digest.into()),
        (tag, None) => Reference::with_tag(registry.into(), path, tag.unwrap_or("latest").into()),
    })
}

fn cut(text: &str, at: char) -> (&str, Option<&str>) {
    text.split_once(at).map_or((text, None), |(before, after)| (before, Some(after)))
}

fn is_registry(text: &str) -> bool {
    let (host, port) = cut(text, ':');
    host.split('.').all(|label| is_joined(label, |c| c.is_ascii_alphanumeric()))
        && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()))
}

fn is_path(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.len() <= PATH_MAX_BYTES && text.split('/').all(|component| is_joined(component, plain))
}

/// Runs of plain characters, with a dot, one or two underscores, or dashes between two of them.
fn is_joined(text: &str, plain: fn(char) -> bool) -> bool {
    let joins = |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|b| b == b'-');
    text.starts_with(plain) && text.ends_with(plain) && text.split(plain).all(joins)
}

fn is_tag(text: &str) -> bool {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= TAG_MAX_BYTES && text.starts_with(word) && text.chars().all(|c| word(c) || c == '.' || c == '-')
}

fn is_digest(text: &str) -> bool {
    text.split_once(':').is_some_and(|(algorithm, sum)| {
        DIGESTS.contains(&(algorithm, sum.len())) && sum.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_combination_of_parts_is_read_as_the_library_reads_it() {
        let (hub, old) = (format!("{HUB}/"), format!("{HUB_IN_CONFIG}/"));
        let registries =
            ["", &hub, &old, "localhost/", "R-1.test/", "a_b.test/", "r:5000/", "r:/", "r:x/", "-r.test/", "../", "/"];
        let paths =
            ["a", "a/b/c", "a.b_c__d---e", "a___b", "a._b", "a..b", "a/../b", "a//b", "a-", "A", "a b", "a?b", ""];
        let (longest, too_long) = (format!(":{}", "t".repeat(128)), format!(":{}", "t".repeat(129)));
        let tags = ["", ":1.2-RC_3", ":_", ":", ":.a", ":-a", ":a:b", ":a#", &longest, &too_long];
        let sums =
            [("sha256", "a", 64), ("sha512", "0", 128), ("sha256", "a", 63), ("sha256", "g", 64), ("md5", "a", 32)];
        let digests = sums.map(|(algorithm, digit, times)| format!("@{algorithm}:{}", digit.repeat(times)));
        let mut valid = 0;
        for start in registries.iter().flat_map(|registry| paths.map(|path| format!("{registry}{path}"))) {
            for digest in digests.iter().map(String::as_str).chain(["", "@"]) {
                for name in tags.map(|tag| format!("{start}{tag}{digest}")) {
                    let ours = parse(&name).ok();
                    assert_eq!(ours, name.parse().ok(), "{name:?}");
                    valid += usize::from(ours.is_some());
                }
            }
        }
        assert_eq!(valid, 7 * 3 * 4 * 3, "the good registries, paths, tags and digests");
    }

    #[test]
    fn the_wrong_part_is_named() {
        for (name, part) in [
            ("r.test:http/web", "registry \"r.test:http\""),
            ("team/Web:1", "repository \"team/Web\""),
            (&"a".repeat(256), "repository"),
            (&"a".repeat(248), "at most 255 bytes long, including library/"),
            ("web:é", "tag \"é\""),
            ("web@sha256:12", "digest \"sha256:12\""),
        ] {
            let error = parse(name).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}
