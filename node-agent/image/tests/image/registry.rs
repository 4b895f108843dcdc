//! Pulling from a registry on loopback: one that works and wants a token, ones that send on to others, ones that
//! do not know HEAD, ones that hold layers back, and ones that never stop talking.

mod private_layers;
mod retries;
mod tags;
mod transport;

use std::{
    collections::HashMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::Barrier,
};
use trellis_image::{Auth, Image, ImageError, ImageStore, Options, PullPolicy};

fn digest(bytes: &[u8]) -> String {
    let hex: String = Sha256::digest(bytes).iter().map(|b| format!("{b:02x}")).collect();
    format!("sha256:{hex}")
}

/// What is answered to a path.
#[derive(Clone)]
enum Answer {
    Whole(Vec<u8>),
    /// The same, held back until all are asked for that share the barrier.
    Together(Arc<Barrier>, Vec<u8>),
    /// A head that promises so many bytes, and none of them.
    Promise(u64),
    /// Bytes until the client goes.
    Endless(&'static str),
    /// A redirect.
    SentOn(String),
    /// This, and nothing besides.
    Bare(&'static str),
    /// The head of this body and so many of its bytes.
    Cut(Vec<u8>, usize),
    /// The connection is closed without a response.
    Closed,
    /// 429 for an hour, except to HEAD.
    Limited(Vec<u8>),
    /// The next of these for each request, and the last for ever.
    InTurn(Arc<Mutex<Vec<Answer>>>),
    /// From the offset that is asked for, which is recorded.
    Ranged(Vec<u8>, Arc<Mutex<Vec<usize>>>),
    /// The connection breaks twice; `offsets` records where each request wanted to start.
    Breaking {
        body: Vec<u8>,
        ranges: bool,
        offsets: Arc<Mutex<Vec<usize>>>,
    },
}

struct Registry {
    /// `127.0.0.1:port`
    name: String,
    /// Where there is one for `HEAD`, that is what any such request gets, and no digest is told to anybody.
    paths: Mutex<HashMap<String, Answer>>,
    /// What a token has to be for; of the first path.
    repository: String,
    /// The user and password that its token server wants, as in Authorization; none is asked for without.
    wants: Option<&'static str>,
    sent: AtomicU64,
    /// Requests of either kind that got past the token.
    heads: AtomicU64,
    gets: AtomicU64,
    /// Answers the next request with 429 and this Retry-After.
    retry_after: Mutex<Option<u32>>,
    /// The scope in its challenge, if that is not the usual one. A token request must have both.
    scope: Mutex<Option<&'static str>>,
}

/// `user:secret`
const BOB: &str = "Basic Ym9iOnNlY3JldA==";

impl Registry {
    /// Serves as long as the test's runtime lives.
    async fn start(wants: Option<&'static str>, paths: impl IntoIterator<Item = (String, Answer)>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = listener.local_addr().unwrap().to_string();
        let paths: HashMap<_, _> = paths.into_iter().collect();
        let repository = paths.keys().find_map(|path| path.strip_prefix("/v2/")?.split('/').next());
        let repository = repository.unwrap_or_default().to_owned();
        let (sent, heads, gets, retry_after, scope) = Default::default();
        let registry =
            Arc::new(Self { name, paths: Mutex::new(paths), repository, wants, sent, heads, gets, retry_after, scope });
        let serving = Arc::clone(&registry);
        tokio::spawn(async move {
            while let Ok((peer, _)) = listener.accept().await {
                let registry = Arc::clone(&serving);
                // Err: the client disconnected, as it should where it is told too much.
                tokio::spawn(async move { drop(registry.serve(peer).await) });
            }
        });
        registry
    }

    fn answer(&self, path: &str) -> Option<Answer> {
        self.paths.lock().unwrap().get(path).cloned()
    }

    /// How often HEAD and GET were asked since the last time.
    fn asked(&self) -> (u64, u64) {
        (self.heads.swap(0, Ordering::Relaxed), self.gets.swap(0, Ordering::Relaxed))
    }

    async fn serve(&self, mut peer: TcpStream) -> std::io::Result<()> {
        let mut head = vec![peer.read_u8().await?];
        if !head[0].is_ascii_uppercase() {
            // A TLS handshake.
            return self.say(&mut peer, "GET", "400 Bad Request", "", b"").await;
        }
        while !head.ends_with(b"\r\n\r\n") {
            head.push(peer.read_u8().await?);
        }
        let head = String::from_utf8(head).unwrap();
        let (method, rest) = head.split_once(' ').unwrap();
        let path = rest.split(' ').next().unwrap();
        let shown = head.lines().find_map(|l| l.strip_prefix("authorization: ")).unwrap_or_default();
        let token = format!("t0ken-of-{}", self.name);
        let bearer = format!("Bearer {token}");
        // Whoever shows what is for another host gets no answer.
        assert!(
            ["", bearer.as_str(), self.wants.unwrap_or_default()].contains(&shown),
            "{} was shown {shown}",
            self.name
        );
        if method == "POST" {
            let length = head.lines().find_map(|l| l.strip_prefix("content-length: ")).unwrap();
            let mut form = vec![0; length.parse().unwrap()];
            peer.read_exact(&mut form).await?;
            let form = String::from_utf8(form).unwrap();
            let wanted =
                ["grant_type=refresh_token", "refresh_token=r3fresh", "service=here", "scope=repository%3Aweb%3Apull"];
            let (status, body) = match path == "/token" && wanted.iter().all(|pair| form.split('&').any(|p| p == *pair))
            {
                true => ("200 OK", format!(r#"{{"access_token": "{token}"}}"#)),
                false => ("400 Bad Request", r#"{"error": "invalid_grant"}"#.to_owned()),
            };
            return self.say(&mut peer, method, status, "", body.as_bytes()).await;
        }
        if path.starts_with("/token?") && self.answer("/token").is_none() {
            let scope = format!("scope=repository%3A{}%3Apull", self.repository);
            assert!(path.contains(&scope) && path.contains("service=here"), "{path}");
            let lacks_scope = self.scope.lock().unwrap().is_some_and(|own| !path.contains(&format!("scope={own}")));
            let (status, body) = match self.wants {
                _ if lacks_scope => ("403 Forbidden", String::new()),
                Some(wanted) if wanted != shown => ("401 Unauthorized", r#"{"details": "who are you"}"#.to_owned()),
                _ => ("200 OK", format!(r#"{{"token": "{token}"}}"#)),
            };
            return self.say(&mut peer, method, status, "", body.as_bytes()).await;
        }
        if self.wants.is_some() && shown != bearer && !path.starts_with("/token?") {
            let realm = format!("http://{}/token", self.name);
            let usual = format!("repository:{}:pull", self.repository);
            let scope = self.scope.lock().unwrap().map_or(usual, str::to_owned);
            let ask = format!("WWW-Authenticate: Bearer realm=\"{realm}\",service=\"here\",scope=\"{scope}\"\r\n");
            return self.say(&mut peer, method, "401 Unauthorized", &ask, b"{}").await;
        }
        let is_head = method == "HEAD";
        (if is_head { &self.heads } else { &self.gets }).fetch_add(1, Ordering::Relaxed);
        let retry_after = self.retry_after.lock().unwrap().take();
        if let Some(seconds) = retry_after {
            return self
                .say(&mut peer, method, "429 Too Many Requests", &format!("Retry-After: {seconds}\r\n"), b"")
                .await;
        }
        let to_head = self.answer("HEAD");
        let told = to_head.is_none() && path.contains("/manifests/");
        let answer = to_head.filter(|_| is_head).or_else(|| self.answer(path.split('?').next().unwrap()));
        let answer = answer.map(|answer| match answer {
            Answer::InTurn(answers) => {
                let mut answers = answers.lock().unwrap();
                if answers.len() > 1 { answers.remove(0) } else { answers[0].clone() }
            }
            Answer::Limited(body) if is_head => Answer::Whole(body),
            other => other,
        });
        let range: Option<usize> =
            head.lines().find_map(|l| l.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
        match &answer {
            Some(Answer::Closed | Answer::InTurn(_)) => Ok(()),
            Some(Answer::Cut(body, length)) => {
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
                peer.write_all(&[head.as_bytes(), &body[..*length]].concat()).await
            }
            Some(Answer::Limited(_)) => {
                self.say(&mut peer, method, "429 Too Many Requests", "Retry-After: 3600\r\n", b"").await
            }
            Some(Answer::Ranged(body, offsets)) => {
                let start = range.unwrap_or(0);
                offsets.lock().unwrap().push(start);
                let range = format!("Content-Range: bytes {start}-{}/*\r\n", body.len() - 1);
                self.say(&mut peer, method, "206 Partial Content", &range, &body[start..]).await
            }
            None => {
                let body = br#"{"errors": [{"code": "NAME_UNKNOWN"}]}"#;
                self.say(&mut peer, method, "404 Not Found", "", body).await
            }
            Some(Answer::Whole(body)) => {
                let told = if told { format!("Docker-Content-Digest: {}\r\n", digest(body)) } else { String::new() };
                self.say(&mut peer, method, "200 OK", &told, body).await
            }
            Some(Answer::Together(all, body)) => {
                all.wait().await;
                self.say(&mut peer, method, "200 OK", "", body).await
            }
            Some(Answer::SentOn(to)) => {
                let to = format!("Location: {to}\r\n");
                self.say(&mut peer, method, "307 Temporary Redirect", &to, b"").await
            }
            Some(Answer::Bare(status)) => self.say(&mut peer, method, status, "", b"").await,
            Some(Answer::Breaking { body, ranges, offsets }) => {
                offsets.lock().unwrap().push(range.unwrap_or(0));
                let end = body.len() * offsets.lock().unwrap().len() / 3;
                let (start, status) = match range.filter(|_| *ranges) {
                    Some(start) => {
                        (start, format!("206 Partial Content\r\nContent-Range: bytes {start}-{}/*", body.len() - 1))
                    }
                    None => (0, "200 OK".to_owned()),
                };
                let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len() - start);
                peer.write_all(&[head.as_bytes(), &body[start..end]].concat()).await
            }
            Some(Answer::Promise(bytes)) => {
                peer.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {bytes}\r\n\r\n").as_bytes()).await?;
                tokio::io::copy(&mut peer, &mut tokio::io::sink()).await.map(drop)
            }
            Some(Answer::Endless(status)) => {
                peer.write_all(format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n").as_bytes()).await?;
                loop {
                    peer.write_all(&[b' '; 16 << 10]).await?;
                    self.sent.fetch_add(16 << 10, Ordering::Relaxed);
                }
            }
        }
    }

    async fn say(
        &self,
        peer: &mut TcpStream,
        method: &str,
        status: &str,
        more: &str,
        body: &[u8],
    ) -> std::io::Result<()> {
        let length = body.len();
        let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{more}\r\n");
        peer.write_all(head.as_bytes()).await?;
        if method == "HEAD" { Ok(()) } else { peer.write_all(body).await }
    }

    fn store(&self, dir: &Path) -> ImageStore {
        let options = Options { insecure_registries: vec![self.name.clone()], ..Options::default() };
        ImageStore::open(&dir.join("s"), options).unwrap()
    }

    async fn pull_into(&self, store: &ImageStore, auth: &Auth) -> Result<Arc<Image>, ImageError> {
        let name = format!("{}/web:1", self.name);
        let pull = store.ensure(&name, PullPolicy::Always, auth, |_| {});
        tokio::time::timeout(Duration::from_secs(60), pull).await.expect("it goes on reading")
    }

    async fn pull(&self, auth: &Auth) -> Result<(tempfile::TempDir, Arc<Image>), ImageError> {
        let dir = tempfile::tempdir().unwrap();
        let image = self.pull_into(&self.store(dir.path()), auth).await?;
        Ok((dir, image))
    }
}

/// An image of one layer behind an index, as a registry serves it.
fn image() -> Vec<(String, Answer)> {
    image_with(b"hello")
}

/// The same with other content.
fn image_with(hello: &[u8]) -> Vec<(String, Answer)> {
    image_of(&[("hello", hello)])
}

/// The same with a layer for each of these files; the layers come last.
fn image_of(files: &[(&str, &[u8])]) -> Vec<(String, Answer)> {
    let layer = |(name, content): &(&str, &[u8])| {
        let mut layer = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        layer.append_data(&mut header, name, *content).unwrap();
        layer.into_inner().unwrap()
    };
    let layers: Vec<Vec<u8>> = files.iter().map(layer).collect();
    let diff_ids: Vec<String> = layers.iter().map(|l| digest(l)).collect();
    let config = serde_json::json!({"architecture": "amd64", "os": "linux", "config": {},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    let config = config.to_string().into_bytes();
    let of = |kind: &str, bytes: &[u8]| {
        let media = format!("application/vnd.oci.image.{kind}");
        serde_json::json!({"mediaType": media, "digest": digest(bytes), "size": bytes.len()})
    };
    let described: Vec<_> = layers.iter().map(|l| of("layer.v1.tar", l)).collect();
    let manifest = serde_json::json!({"schemaVersion": 2, "config": of("config.v1+json", &config),
        "layers": described});
    let manifest = manifest.to_string().into_bytes();
    let mut entry = of("manifest.v1+json", &manifest);
    let arch = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    entry["platform"] = serde_json::json!({"architecture": arch, "os": "linux"});
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes();
    let mut paths =
        vec![("/v2/web/manifests/1".to_owned(), index), (format!("/v2/web/manifests/{}", digest(&manifest)), manifest)];
    let blobs = [config].into_iter().chain(layers);
    paths.extend(blobs.map(|blob| (format!("/v2/web/blobs/{}", digest(&blob)), blob)));
    paths.into_iter().map(|(path, bytes)| (path, Answer::Whole(bytes))).collect()
}

#[tokio::test]
async fn an_image_comes_through_its_index_with_a_token_where_one_is_asked_for() {
    let bob = Auth::Basic { user: "bob".into(), password: "secret".into() };
    for (wants, auth) in [(None, Auth::Anonymous), (Some(""), Auth::Anonymous), (Some(BOB), bob)] {
        let (_dir, pulled) = Registry::start(wants, image()).await.pull(&auth).await.unwrap();
        assert_eq!(std::fs::read(pulled.stack()[0].join("hello")).unwrap(), b"hello", "{wants:?}");
    }
    let refused = Registry::start(Some(BOB), image()).await.pull(&Auth::Anonymous).await.unwrap_err();
    assert!(matches!(refused, ImageError::Refused { .. }), "{refused}");
    assert!(refused.to_string().contains("the token server says: who are you"), "{refused}");
    let missing = Registry::start(None, []).await.pull(&Auth::Anonymous).await.unwrap_err();
    assert!(missing.to_string().contains("it has no such image"), "{missing}");
}

#[tokio::test]
async fn a_layer_does_not_wait_for_the_one_before() {
    let both = Arc::new(Barrier::new(2));
    let mut paths = image_of(&[("first", b"1"), ("second", b"2")]);
    for (_, answer) in paths.iter_mut().rev().take(2) {
        let Answer::Whole(layer) = answer else { panic!() };
        *answer = Answer::Together(Arc::clone(&both), std::mem::take(layer));
    }
    let registry = Registry::start(None, paths).await;
    let pull = tokio::time::timeout(Duration::from_secs(20), registry.pull(&Auth::Anonymous));
    let (_dir, pulled) = pull.await.expect("the second layer is not asked for while the first is awaited").unwrap();
    let stack = pulled.stack();
    assert!(stack.len() == 2 && stack[0].join("second").exists() && stack[1].join("first").exists(), "{stack:?}");
}

#[tokio::test]
async fn a_layer_that_nobody_waits_for_any_more_gives_its_place_to_another() {
    let mut paths = image_with(b"never");
    paths.last_mut().unwrap().1 = Answer::Promise(1000);
    let silent = Registry::start(None, paths).await;
    let talking = Registry::start(None, image()).await;
    let dir = tempfile::tempdir().unwrap();
    let insecure_registries = vec![silent.name.clone(), talking.name.clone()];
    let options = Options { insecure_registries, layers_at_once: 1, ..Options::default() };
    let store = ImageStore::open(&dir.path().join("s"), options).unwrap();
    let being_unpacked = async {
        while std::fs::read_dir(dir.path().join("s/ingest")).unwrap().next().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        done = silent.pull_into(&store, &Auth::Anonymous) => panic!("{done:?}"),
        () = being_unpacked => {}
    }
    // Less than it takes until a silent registry is given up.
    let next = tokio::time::timeout(Duration::from_secs(15), talking.pull_into(&store, &Auth::Anonymous));
    next.await.expect("the one before still holds the place").unwrap();
}

/// The paths of the image in the repository `from`; each leads to the same one below `to`.
fn sent_on(from: &str, to: &str) -> Vec<(String, Answer)> {
    let leads = |path: &str| {
        let rest = path.strip_prefix("/v2/web/").unwrap();
        (format!("/v2/{from}/{rest}"), Answer::SentOn(format!("{to}/{rest}")))
    };
    image().iter().map(|(path, _)| leads(path)).collect()
}

#[tokio::test]
async fn a_registry_may_send_on_to_others_and_each_is_shown_only_its_own() {
    let bob = Auth::Basic { user: "bob".into(), password: "secret".into() };
    let there = image().into_iter().map(|(path, answer)| (path.replace("/web/", "/there/"), answer));
    let last = Registry::start(Some(""), there).await;
    // Sends on within itself first: there reqwest would show it what was for the registry before.
    let between = [sent_on("web", "/v2/again"), sent_on("again", &format!("http://{}/v2/there", last.name))].concat();
    let between = Registry::start(None, between).await;
    let first = Registry::start(Some(BOB), sent_on("web", &format!("http://{}/v2/web", between.name))).await;
    let (_dir, pulled) = first.pull(&bob).await.unwrap();
    assert_eq!(std::fs::read(pulled.stack()[0].join("hello")).unwrap(), b"hello");

    let closed = Registry::start(Some(BOB), image()).await;
    let first = Registry::start(None, sent_on("web", &format!("http://{}/v2/web", closed.name))).await;
    let refused = first.pull(&bob).await.unwrap_err().to_string();
    let said = format!("it redirects to http://{}, which asks for credentials", closed.name);
    assert!(refused.contains(&said), "{refused}");

    let circle = Registry::start(None, sent_on("web", "/v2/web")).await;
    let refused = circle.pull(&bob).await.unwrap_err().to_string();
    assert!(refused.contains("more than 10 redirects"), "{refused}");
}

/// Registries allow so many manifests an hour, and a container that crashes asks at each start.
#[tokio::test]
async fn a_tag_that_has_not_moved_costs_one_head_and_nothing_is_fetched() {
    let bob = Auth::Basic { user: "bob".into(), password: "secret".into() };
    let registry = Registry::start(Some(BOB), image()).await;
    let dir = tempfile::tempdir().unwrap();
    let store = registry.store(dir.path());
    let first = registry.pull_into(&store, &bob).await.unwrap();
    // Index, manifest, configuration, layer.
    assert_eq!(registry.asked(), (0, 4));
    for _ in 0..2 {
        assert_eq!(registry.pull_into(&store, &bob).await.unwrap().id, first.id);
        assert_eq!(registry.asked(), (1, 0));
    }
    // That the node has it is no reason to give it to everybody.
    let refused = registry.pull_into(&store, &Auth::Anonymous).await.unwrap_err();
    assert!(matches!(refused, ImageError::Refused { .. }), "{refused}");
    assert_eq!(registry.asked(), (0, 0));

    registry.paths.lock().unwrap().extend(image_with(b"moved"));
    let moved = registry.pull_into(&store, &bob).await.unwrap();
    assert_eq!(std::fs::read(moved.stack()[0].join("hello")).unwrap(), b"moved");
    assert_eq!(registry.asked(), (1, 4));
    drop(store);
    let store = registry.store(dir.path());
    assert_eq!(registry.pull_into(&store, &bob).await.unwrap().id, moved.id);
    assert_eq!(registry.asked(), (1, 0), "after a restart");

    drop(store);
    std::fs::remove_dir_all(&moved.layers[0]).unwrap();
    let store = registry.store(dir.path());
    let whole = registry.pull_into(&store, &bob).await.unwrap();
    assert_eq!(std::fs::read(whole.stack()[0].join("hello")).unwrap(), b"moved");
    assert_eq!(registry.asked(), (0, 4), "a layer was lost");
}

#[tokio::test]
async fn a_tag_is_asked_for_where_the_registry_sends_on_to() {
    let there = Registry::start(Some(""), image()).await;
    let first = Registry::start(None, sent_on("web", &format!("http://{}/v2/web", there.name))).await;
    let dir = tempfile::tempdir().unwrap();
    let store = first.store(dir.path());
    first.pull_into(&store, &Auth::Anonymous).await.unwrap();
    assert_eq!(there.asked(), (0, 4));
    first.pull_into(&store, &Auth::Anonymous).await.unwrap();
    assert_eq!(there.asked(), (1, 0));
}

#[tokio::test]
async fn a_registry_that_does_not_tell_the_digest_is_asked_for_the_manifest() {
    for to_head in ["200 OK", "403 Forbidden", "404 Not Found", "405 Method Not Allowed"] {
        let paths = image().into_iter().chain([("HEAD".to_owned(), Answer::Bare(to_head))]);
        let registry = Registry::start(None, paths).await;
        let dir = tempfile::tempdir().unwrap();
        let store = registry.store(dir.path());
        let first = registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
        assert_eq!(registry.asked(), (0, 4));
        let again = registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
        assert_eq!((again.id.as_str(), registry.asked()), (first.id.as_str(), (1, 3)), "{to_head}");
        registry.paths.lock().unwrap().extend(image_with(b"moved"));
        let moved = registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
        assert_eq!(std::fs::read(moved.stack()[0].join("hello")).unwrap(), b"moved", "{to_head}");
    }
}

#[tokio::test]
async fn an_image_that_a_release_before_stored_is_fetched_once_more() {
    let registry = Registry::start(None, image()).await;
    let dir = tempfile::tempdir().unwrap();
    let store = registry.store(dir.path());
    registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
    drop(store);
    let path = std::fs::read_dir(dir.path().join("s/images")).unwrap().next().unwrap().unwrap().path();
    let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    record.as_object_mut().unwrap().remove("served").unwrap();
    std::fs::write(&path, record.to_string()).unwrap();
    let store = registry.store(dir.path());
    registry.asked();
    for asked in [(0, 3), (1, 0)] {
        registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
        assert_eq!(registry.asked(), asked);
    }
}

#[tokio::test]
async fn a_manifest_that_is_not_what_its_digest_says_is_refused() {
    let mut paths = image();
    let Answer::Whole(manifest) = &mut paths[1].1 else { panic!() };
    manifest.push(b' ');
    let refused = Registry::start(None, paths).await.pull(&Auth::Anonymous).await.unwrap_err();
    assert!(matches!(refused, ImageError::Digest { what: "manifest", .. }), "{refused}");
}

/// What is read as a whole is read up to its limit: the agent's memory is not the registry's to fill.
#[tokio::test]
async fn a_registry_that_never_stops_talking_is_cut_off() {
    let by_digest = image()[1].0.clone();
    for (path, answer, said) in [
        ("/v2/web/manifests/1", Answer::Promise(5 << 30), "its manifest has 5368709120 bytes, the limit is 4194304"),
        ("/v2/web/manifests/1", Answer::Endless("200 OK"), "its manifest exceeds the limit of 4194304 bytes"),
        (&by_digest, Answer::Endless("200 OK"), "its manifest exceeds the limit of 4194304 bytes"),
        ("/v2/web/manifests/1", Answer::Endless("500 Internal Server Error"), "HTTP 500"),
        ("/token", Answer::Endless("200 OK"), "longer than 1048576 bytes"),
        ("/token", Answer::Endless("403 Forbidden"), "the token server gave no token"),
    ] {
        let wants = (path == "/token").then_some("");
        let paths = image().into_iter().filter(|(p, _)| p != path).chain([(path.to_owned(), answer)]);
        let registry = Registry::start(wants, paths).await;
        let refused = registry.pull(&Auth::Anonymous).await.unwrap_err().to_string();
        assert!(refused.contains(said) && refused.contains(&format!("{}/web:1", registry.name)), "{refused}");
        // The sockets' buffers hold some megabytes besides.
        let sent = registry.sent.load(Ordering::Relaxed);
        assert!(sent < 64 << 20, "{sent} bytes were taken: {refused}");
    }
}
