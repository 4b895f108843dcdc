//! How a webhook is reached, for admission and for conversion.

use k8s_openapi::api::admissionregistration::v1::{ServiceReference, WebhookClientConfig};

use super::common::{required, unique};
use super::{complain, port_number};
use crate::field::{FieldError, Path};
use crate::names;

const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

pub(crate) fn review_versions(versions: &[String], path: &Path, out: &mut Vec<FieldError>) {
    let accepted = REVIEW_VERSIONS.join(", ");
    if versions.is_empty() {
        return out.push(FieldError::required(path, &format!("must specify one of {accepted}")));
    }
    unique(out, path, "", versions);
    for (i, version) in versions.iter().enumerate() {
        complain(out, &path.index(i), version, names::check_dns1035_label(version));
    }
    if !versions.iter().any(|version| REVIEW_VERSIONS.contains(&version.as_str())) {
        out.push(FieldError::invalid(path, versions, &format!("must include at least one of {accepted}")));
    }
}

pub(crate) fn client_config(config: &WebhookClientConfig, path: &Path, out: &mut Vec<FieldError>) {
    match (&config.url, &config.service) {
        (Some(url), None) => {
            if let Some(problem) = url_problem(url) {
                // The URL is not repeated, because it may hold a password.
                let why = format!("{problem}; desired format: https://host[/path]");
                out.push(FieldError::invalid(&path.child("url"), "<url>", &why));
            }
        }
        (None, Some(reference)) => service(reference, &path.child("service"), out),
        _ => out.push(FieldError::required(path, "exactly one of url or service is required")),
    }
}

fn url_problem(url: &str) -> Option<&'static str> {
    let Some((_, rest)) = url.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("https")) else {
        return Some("'https' is the only allowed URL scheme");
    };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let has_text_after = |mark: char| rest.split_once(mark).is_some_and(|(_, text)| !text.is_empty());
    let port = authority.rsplit_once(':').map(|(_, port)| port).filter(|port| !port.ends_with(']'));
    if authority.is_empty() {
        Some("host must be specified")
    } else if authority.contains('@') {
        Some("user information is not permitted in the URL")
    } else if has_text_after('#') {
        Some("fragments are not permitted in the URL")
    } else if has_text_after('?') {
        Some("query parameters are not permitted in the URL")
    } else if url.contains(char::is_control) || authority.contains([' ', '\\']) {
        Some("the URL has an invalid character")
    } else if port.is_some_and(|port| !port.is_empty() && port.parse::<u16>().is_err()) {
        Some("the port is not valid")
    } else {
        None
    }
}

fn service(service: &ServiceReference, path: &Path, out: &mut Vec<FieldError>) {
    required(out, &path.child("name"), &service.name);
    required(out, &path.child("namespace"), &service.namespace);
    if let Some(port) = service.port {
        port_number(out, &path.child("port"), port);
    }
    let Some(url_path) = service.path.as_deref().filter(|text| !matches!(*text, "" | "/")) else { return };
    let path = path.child("path");
    let Some(segments) = url_path.strip_prefix('/') else {
        return out.push(FieldError::invalid(&path, url_path, "must start with a '/'"));
    };
    for (i, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        let problem = match segment {
            "" => Some(format!("segment[{i}] may not be empty")),
            _ => names::check_dns1123_subdomain(segment).first().map(|why| format!("segment[{i}]: {why}")),
        };
        complain(out, &path, url_path, problem.into_iter().collect());
    }
}
