//! The paths of resources: `/api/v1/...` and `/apis/GROUP/VERSION/...`.

use http::Method;
use percent_encoding::percent_decode_str;

use super::{Error, Query, Result};

/// A parsed resource path. Absent parts are empty, and all but `rest` are percent-decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    pub group: String,
    pub version: String,
    /// The plural.
    pub resource: String,
    /// Empty for a Namespace itself.
    pub namespace: String,
    pub name: String,
    pub subresource: String,
    /// What follows the subresource, with its leading slash.
    pub rest: String,
    /// Whether the path has the deprecated `/watch/` prefix.
    pub watch: bool,
}

/// Splits off the first segment of a path that is empty or starts with a slash.
fn split(path: &str) -> (&str, &str) {
    let path = path.strip_prefix('/').unwrap_or(path);
    path.split_at(path.find('/').unwrap_or(path.len()))
}

fn decode(segment: &str) -> Result<String> {
    if segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Ok(segment.to_owned());
    }
    match percent_decode_str(segment).decode_utf8() {
        Ok(text) if !text.contains(['/', '%']) && !text.contains(char::is_control) && text != "." && text != ".." => {
            Ok(text.into_owned())
        }
        _ => Err(Error::bad_request(format!("{segment:?} is not a valid path segment"))),
    }
}

impl Route {
    /// `None` if the path names no resource, as those of discovery do.
    pub fn parse(path: &str) -> Result<Option<Self>> {
        let (group, path) = match split(path) {
            ("api", path) => ("", path),
            ("apis", path) if !split(path).0.is_empty() => split(path),
            _ => return Ok(None),
        };
        let (version, path) = split(path);
        let (watch, path) = match split(path) {
            ("watch", path) => (true, path),
            _ => (false, path),
        };
        let (namespace, path) = match split(path) {
            ("namespaces", after) => match split(after) {
                (namespace, inner) if !matches!(split(inner).0, "" | "status" | "finalize") => (Some(namespace), inner),
                _ => (None, path),
            },
            _ => (None, path),
        };
        let (resource, path) = split(path);
        if version.is_empty() || resource.is_empty() {
            return Ok(None);
        }
        let (name, path) = split(path);
        let (subresource, rest) = split(path);
        if namespace == Some("")
            || (name.is_empty() && !path.is_empty())
            || (subresource.is_empty() && !rest.is_empty())
        {
            return Err(Error::bad_request("the path has an empty segment"));
        }
        Ok(Some(Self {
            group: decode(group)?,
            version: decode(version)?,
            resource: decode(resource)?,
            namespace: decode(namespace.unwrap_or_default())?,
            name: decode(name)?,
            subresource: decode(subresource)?,
            rest: rest.to_owned(),
            watch,
        }))
    }

    /// `v1`, `apps/v1`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Whether the request is passed on to a container, and lasts as long as the client wants.
    pub(crate) fn is_stream(&self) -> bool {
        self.group.is_empty() && matches!(&*self.subresource, "log" | "exec" | "attach" | "portforward" | "proxy")
    }

    /// Whether this is a request below `/watch/` that only an extension API server can serve.
    pub(crate) fn is_extension_watch(&self, method: &Method) -> bool {
        self.watch && !(matches!(*method, Method::GET | Method::HEAD) && self.subresource.is_empty())
    }

    /// What a request with this method does. Below `/watch/` the method does not matter.
    pub fn verb(&self, method: &Method, query: &Query) -> Result<Verb> {
        let collection = self.name.is_empty();
        Ok(match *method {
            _ if self.watch => Verb::Watch,
            Method::GET | Method::HEAD if collection && query.flag("watch") => Verb::Watch,
            Method::GET | Method::HEAD if collection => Verb::List,
            Method::GET | Method::HEAD => Verb::Get,
            Method::OPTIONS if self.subresource == "proxy" => Verb::Get,
            Method::POST => Verb::Create,
            Method::PUT => Verb::Update,
            Method::PATCH => Verb::Patch,
            Method::DELETE if collection => Verb::DeleteCollection,
            Method::DELETE => Verb::Delete,
            _ => return Err(Error::method_not_allowed()),
        })
    }
}

pub(super) fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// The verbs of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

impl Verb {
    /// As RBAC rules spell it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parts(path: &str) -> String {
        let r = Route::parse(path).unwrap().unwrap();
        [r.api_version(), r.namespace, r.resource, r.name, r.subresource, r.rest].join("|")
    }

    #[test]
    fn paths_are_split() {
        assert_eq!(parts("/api/v1/pods"), "v1||pods|||");
        assert_eq!(parts("/api/v1/namespaces/"), "v1||namespaces|||");
        assert_eq!(parts("/api/v1/namespaces/a"), "v1||namespaces|a||");
        assert_eq!(parts("/api/v1/namespaces/a/finalize"), "v1||namespaces|a|finalize|");
        assert_eq!(parts("/api/v1/watch/namespaces/a/pods/p"), "v1|a|pods|p||");
        assert_eq!(parts("/apis/apps/v1/namespaces/a/deployments/d/scale"), "apps/v1|a|deployments|d|scale|");
        assert_eq!(parts("/api/v1/namespaces/a/services/s%3A80/proxy/x%2F//y/"), "v1|a|services|s:80|proxy|/x%2F//y/");
    }

    #[test]
    fn other_paths_are_not_routes() {
        for path in ["", "/", "/api", "/api/v1/", "/apis", "/apis/apps/v1", "/apis//v1/pods", "/version"] {
            assert_eq!(Route::parse(path).unwrap(), None, "{path}");
        }
        for path in ["namespaces//pods", "pods//status", "nodes/a%2Fb", "nodes/..", "nodes/%ff", "nodes/a%0a"] {
            assert!(Route::parse(&format!("/api/v1/{path}")).is_err(), "{path}");
        }
    }
}
