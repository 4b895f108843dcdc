//! Between Pods and the node's image store: pull policy, pull secrets, what people are told.
//! (The store itself shares one pull between callers that ask for one name, and shows progress.)
pub(crate) mod access;
pub mod gc;
mod sharing;

use k8s_openapi::api::core::v1::{Container, Secret};
use serde_json::Value;
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use trellis_image::{
    Auth, HUB, HUB_IN_CONFIG, Image, ImageError, ImageStore, Progress, PullPolicy, RegistryFailure, Resolved,
};

/// Between two words about one pull, and before the first.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
const MEGABYTE: u64 = 1_000_000;

/// imagePullPolicy, with Kubernetes' default by tag.
pub(crate) fn policy(c: &Container) -> PullPolicy {
    match c.image_pull_policy.as_deref() {
        Some("Always") => PullPolicy::Always,
        Some("Never") => PullPolicy::Never,
        Some("IfNotPresent") => PullPolicy::IfNotPresent,
        _ => {
            let image = c.image.as_deref().unwrap_or_default();
            let last = image.rsplit('/').next().unwrap_or(image);
            let latest = !image.contains('@') && (!last.contains(':') || last.ends_with(":latest"));
            if latest { PullPolicy::Always } else { PullPolicy::IfNotPresent }
        }
    }
}

/// A member of a Docker configuration. The kubelet matches keys in any case, and takes the last.
fn member<'a>(object: &'a Value, key: &str) -> &'a Value {
    let mut members = object.as_object().into_iter().flatten();
    let found = members.rfind(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null());
    found.map_or(&Value::Null, |(_, value)| value)
}

/// The credentials that the pull secrets hold for the registry of `full_name`, most specific first.
pub fn credentials(full_name: &str, secrets: &[Arc<Secret>]) -> Vec<Auth> {
    let mut found: Vec<(usize, Auth)> = Vec::new();
    for secret in secrets {
        let data = secret.data.as_ref();
        let auths = if let Some(text) = data.and_then(|d| d.get(".dockerconfigjson")) {
            serde_json::from_slice(&text.0).map(|config| member(&config, "auths").clone())
        } else if let Some(text) = data.and_then(|d| d.get(".dockercfg")) {
            serde_json::from_slice(&text.0)
        } else {
            continue;
        };
        let auths = match auths {
            Ok(auths) => auths,
            Err(error) => {
                // The parser's own message may quote the Secret.
                let (line, column) = (error.line(), error.column());
                tracing::warn!(secret = secret.metadata.name, line, column, "pull secret is not a valid Docker config");
                continue;
            }
        };
        for (registry, entry) in auths.as_object().into_iter().flatten() {
            let key = registry_key(registry);
            if fits(&key, full_name) {
                // What a glob leaves open makes no key more specific.
                let specificity = key.bytes().filter(|b| *b != b'*').count();
                found.extend(entry_credentials(entry).into_iter().map(|auth| (specificity, auth)));
            }
        }
    }
    found.sort_by_key(|(len, _)| std::cmp::Reverse(*len));
    let mut distinct = Vec::new();
    for (_, auth) in found {
        if !distinct.contains(&auth) {
            distinct.push(auth);
        }
    }
    distinct
}

/// `https://index.docker.io/v1/` is `docker.io`, `https://r.example:5000/team/` `r.example:5000/team`.
fn registry_key(text: &str) -> String {
    let text = text.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let text = text.trim_end_matches("/v1").trim_end_matches("/v2");
    let (host, path) = text.split_once('/').unwrap_or((text, ""));
    let host = if host == HUB_IN_CONFIG { HUB } else { host };
    let path = path.strip_prefix("v1/").or_else(|| path.strip_prefix("v2/")).unwrap_or(path);
    format!("{host}/{path}")
}

/// Does a registry in a pull secret mean this image? As a kubelet documents it: `*` stands for any text
/// within one part of the host's name, the port is the same, the path is a prefix.
fn fits(key: &str, full_name: &str) -> bool {
    let ((globs, key_port, prefix), (host, port, path)) = (split(key), split(full_name));
    key_port == port
        && path.starts_with(prefix)
        && globs.split('.').count() == host.split('.').count()
        && globs.split('.').zip(host.split('.')).all(|(glob, part)| part_fits(glob, part))
}

/// Host, port and path.
fn split(text: &str) -> (&str, &str, &str) {
    let (host, path) = text.split_once('/').unwrap_or((text, ""));
    let (host, port) = host.rsplit_once(':').unwrap_or((host, ""));
    (host, port, path)
}

fn part_fits(glob: &str, part: &str) -> bool {
    let Some((first, rest)) = glob.split_once('*') else { return glob == part };
    let (between, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(mut left) = part.strip_prefix(first) else { return false };
    for text in between.split('*') {
        let Some((_, after)) = left.split_once(text) else { return false };
        left = after;
    }
    left.ends_with(last)
}

/// The kubelet prefers `auth` to `username` and `password`. If they differ, both are tried.
fn entry_credentials(entry: &Value) -> Vec<Auth> {
    let text = |key| member(entry, key).as_str().filter(|text| !text.is_empty());
    if let Some(token) = text("identitytoken") {
        return vec![Auth::identity_token(token)];
    }
    let password = text("password").unwrap_or_default();
    let plain = text("username").map(|user| Auth::Basic { user: user.to_owned(), password: password.to_owned() });
    text("auth").and_then(decode_auth).into_iter().chain(plain).collect()
}

/// `user:password` in Base64, which may lack its padding or span several lines.
fn decode_auth(encoded: &str) -> Option<Auth> {
    let mut encoded: String = encoded.split_whitespace().collect();
    encoded += &"=".repeat(encoded.len().next_multiple_of(4) - encoded.len());
    let text = String::from_utf8(trellis_proto::pki::from_base64(&encoded).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some(Auth::Basic { user: user.to_owned(), password: password.trim_end_matches('\0').to_owned() })
}

/// Which reason a failed pull has in status.
pub fn reason(error: &ImageError) -> &'static str {
    match error {
        ImageError::Name { .. } => "InvalidImageName",
        ImageError::NotPresent { .. } => "ErrImageNeverPull",
        _ => "ErrImagePull",
    }
}

/// `imageID` in status: the repository with the digest that its registry served for the name, which may be an index's.
/// An import has its manifest's.
pub(crate) fn status_id(image: &Image, full_name: &str) -> String {
    if image.manifest_digest.is_empty() {
        return image.id.clone();
    }
    let (name, digest) = match full_name.split_once('@') {
        Some(pinned) => pinned,
        None => (full_name, image.served.get(full_name).unwrap_or(&image.manifest_digest).as_str()),
    };
    let colon = name.rfind(':').filter(|c| name.rfind('/').is_none_or(|slash| *c > slash));
    let repository = colon.map_or(name, |c| &name[..c]);
    format!("{repository}@{digest}")
}

/// What a Pod's owner reads about a failed pull.
pub(crate) fn failure(name: &str, error: &ImageError) -> String {
    match error {
        ImageError::Name { reason, .. } => format!("Failed to apply default image tag {name:?}: {reason}"),
        ImageError::NotPresent { .. } => format!("Container {}", ImageError::NotPresent { name: name.to_owned() }),
        // These begin with the image's name themselves.
        ImageError::Registry { .. } | ImageError::Refused { .. } => format!("Failed to pull {error}"),
        _ => format!("Failed to pull image \"{name}\": {error}"),
    }
}

/// Is told, for people, how far a pull is that takes its time.
pub(crate) type Tell = Arc<dyn Fn(String) + Send + Sync>;

/// Fetches `name` if the policy asks for it, and keeps its progress in `received_bytes`.
pub(crate) async fn ensure(
    store: ImageStore,
    name: String,
    policy: PullPolicy,
    auths: Vec<Auth>,
    tell: Tell,
    received_bytes: Arc<AtomicU64>,
) -> Result<Arc<Image>, ImageError> {
    let attempt = |auth| -> Attempt<_> {
        let (store, name, received_bytes) = (store.clone(), name.clone(), Arc::clone(&received_bytes));
        let show = progress(name.clone(), Instant::now(), Arc::clone(&tell));
        let count = move |now: Progress| {
            received_bytes.store(now.received_bytes, Ordering::Relaxed);
            show(now);
        };
        Box::pin(async move { store.ensure(&name, policy, &auth, count).await })
    };
    with_credentials(&name, auths, attempt).await
}

/// Asks the registry what `name` stands for.
pub(crate) async fn resolve(store: &ImageStore, name: &str, auths: Vec<Auth>) -> Result<Resolved, ImageError> {
    let attempt = |auth| -> Attempt<_> {
        let (store, name) = (store.clone(), name.to_owned());
        Box::pin(async move { store.resolve(&name, &auth).await })
    };
    with_credentials(name, auths, attempt).await
}

type Attempt<T> = std::pin::Pin<Box<dyn Future<Output = Result<T, ImageError>> + Send>>;

/// Like the kubelet, it tries every credential, however the registry failed the previous one. If the registry refused
/// one, the last attempt is anonymous.
async fn with_credentials<T, F>(name: &str, auths: Vec<Auth>, attempt: impl Fn(Auth) -> F) -> Result<T, ImageError>
where
    F: Future<Output = Result<T, ImageError>>,
{
    let mut errors: Vec<ImageError> = Vec::new();
    for auth in auths.into_iter().chain([Auth::Anonymous]) {
        let refused = errors.iter().any(|error| matches!(error, ImageError::Refused { .. }));
        if auth == Auth::Anonymous && !errors.is_empty() && !refused {
            break;
        }
        match attempt(auth).await {
            Ok(done) => return Ok(done),
            Err(error @ (ImageError::Name { .. } | ImageError::Io { .. } | ImageError::Unpack { .. })) => {
                return Err(error);
            }
            Err(error) => errors.push(error),
        }
    }
    Err(errors.into_iter().min_by_key(relevance).unwrap_or_else(|| ImageError::NotPresent { name: name.to_owned() }))
}

/// Lowest for the attempt that got furthest, whose error says the most.
fn relevance(error: &ImageError) -> u8 {
    match error.registry_failure() {
        Some(RegistryFailure::Credentials) => 2,
        Some(RegistryFailure::Missing) => 1,
        _ => 0,
    }
}

fn progress(name: String, began: Instant, tell: Tell) -> impl Fn(Progress) + Send + Sync + 'static {
    let shown = Mutex::new(began);
    move |p: Progress| {
        let mut shown = shown.lock().unwrap_or_else(PoisonError::into_inner);
        if shown.elapsed() < PROGRESS_EVERY {
            return;
        }
        *shown = Instant::now();
        tracing::info!(
            image = name,
            received_bytes = p.received_bytes,
            total_bytes = p.total_bytes,
            layers_done = p.layers_done,
            layers = p.layers,
            "pulling"
        );
        let (received, total) = (p.received_bytes / MEGABYTE, p.total_bytes.div_ceil(MEGABYTE));
        tell(format!("pulling {name}: {received} of {total} MB"));
    }
}

#[cfg(test)]
mod secret_tests;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_default_policy_goes_by_tag() {
        let of = |image: &str| policy(&Container { image: Some(image.into()), ..Default::default() });
        assert_eq!(of("nginx"), PullPolicy::Always);
        assert_eq!(of("nginx:latest"), PullPolicy::Always);
        assert_eq!(of("r:5000/nginx"), PullPolicy::Always);
        assert_eq!(of("nginx:1.27"), PullPolicy::IfNotPresent);
        assert_eq!(of("nginx@sha256:00"), PullPolicy::IfNotPresent);
    }

    #[test]
    fn secrets_give_credentials_for_their_registry_only() {
        let config = r#"{"auths": {
            "https://index.docker.io/v1/": {"auth": "aHViOnB3"},
            "oauth.example": {"username": "00000000", "identitytoken": "t"},
            "r.example:5000": {"username": "u", "password": "p"},
            "r.example:5000/team": {"username": "t", "password": "p"}}}"#;
        let secret: Secret = serde_json::from_value(serde_json::json!({
            "data": {".dockerconfigjson": trellis_proto::pki::base64(config.as_bytes())}
        }))
        .unwrap();
        let secrets = [Arc::new(secret)];
        let users = |name: &str| -> Vec<String> {
            credentials(name, &secrets)
                .into_iter()
                .map(|a| match a {
                    Auth::Basic { user, .. } => user,
                    Auth::Anonymous => String::new(),
                })
                .collect()
        };
        assert_eq!(users("docker.io/library/nginx:1"), ["hub"]);
        assert_eq!(users("r.example:5000/team/app:1"), ["t", "u"]);
        assert_eq!(users("r.example:5000/other:1"), ["u"]);
        assert_eq!(credentials("oauth.example/app:1", &secrets), [Auth::identity_token("t")]);
        assert!(users("quay.io/x:1").is_empty());
    }

    #[test]
    fn registries_in_secrets_may_have_globs() {
        for (key, name, want) in [
            ("*.azurecr.io", "team.azurecr.io/app:1", true),
            ("*.azurecr.io", "azurecr.io/app:1", false),
            ("*.azurecr.io", "a.b.azurecr.io/app:1", false),
            ("*.*.azurecr.io", "a.b.azurecr.io/app:1", true),
            ("*.azurecr.io", "team.azurecr.io.evil.example/app:1", false),
            ("*.azurecr.io", "evil.example/team.azurecr.io/app:1", false),
            ("prefix.*.io", "prefix.r.io/app:1", true),
            ("*-good.r.io", "very-good.r.io/app:1", true),
            ("*-good.r.io", "very-bad.r.io/app:1", false),
            ("a*b*c*d.io", "a1b2c3d.io/app:1", true),
            ("a*b*c*d.io", "a1c2b3d.io/app:1", false),
            ("a*a.io", "a.io/app:1", false),
            ("*.r.io:5000", "a.r.io:5000/app:1", true),
            ("*.r.io:5000", "a.r.io/app:1", false),
            ("*.r.io", "a.r.io:5000/app:1", false),
            ("*.r.io/team", "a.r.io/team/app:1", true),
            ("*.r.io/team", "a.r.io/other/app:1", false),
            // One repository's own.
            ("r.io/team/app", "r.io/team/app:1", true),
            ("r.io/team/app", "r.io/team/app@sha256:00", true),
        ] {
            assert_eq!(fits(key, name), want, "{key} {name}");
        }
    }

    #[test]
    fn a_pull_that_takes_its_time_is_told_of_now_and_then() {
        let (tx, told) = std::sync::mpsc::channel();
        let tell: Tell = Arc::new(move |text| tx.send(text).unwrap());
        let at = |received_bytes| Progress { received_bytes, total_bytes: 119_000_001, layers_done: 0, layers: 2 };
        let now = Instant::now();
        progress("quick".into(), now, Arc::clone(&tell))(at(1));
        let slow = progress("nginx:1.27".into(), now.checked_sub(PROGRESS_EVERY).unwrap(), tell);
        slow(at(34_900_000));
        slow(at(35_000_000));
        assert_eq!(told.try_iter().collect::<Vec<_>>(), ["pulling nginx:1.27: 34 of 120 MB"]);
    }

    #[test]
    fn image_ids_carry_repository_and_digest() {
        let image = Image {
            id: "sha256:c".into(),
            manifest_digest: "sha256:m".into(),
            earlier_manifests: vec![],
            served: [("r:5000/a/b:2".into(), "sha256:index".into())].into(),
            names: vec![],
            size_bytes: 0,
            layers: vec![],
            layer_bytes: vec![],
            imported: false,
            lent: vec![],
            config: Arc::default(),
        };
        assert_eq!(status_id(&image, "r:5000/a/b:1"), "r:5000/a/b@sha256:m");
        assert_eq!(status_id(&image, "r:5000/a/b@sha256:m"), "r:5000/a/b@sha256:m");
        assert_eq!(status_id(&image, "r:5000/a/b:2"), "r:5000/a/b@sha256:index");
        assert_eq!(status_id(&image, "r:5000/a/b:1@sha256:index"), "r:5000/a/b@sha256:index");
    }
}
