//! Requests that are repeated, downloads that a later pull continues, and rate limits.
use futures::future::join_all;
use trellis_image::{RegistryFailure, gc};

use super::*;

fn in_turn(answers: impl IntoIterator<Item = Answer>) -> Answer {
    Answer::InTurn(Arc::new(Mutex::new(answers.into_iter().collect())))
}

fn body(answer: &Answer) -> Vec<u8> {
    let Answer::Whole(body) = answer else { panic!() };
    body.clone()
}

fn limited(paths: Vec<(String, Answer)>) -> impl Iterator<Item = (String, Answer)> {
    paths.into_iter().map(|(path, answer)| (path, Answer::Limited(body(&answer))))
}

fn partials(directory: &Path) -> Vec<std::path::PathBuf> {
    let paths = std::fs::read_dir(directory.join("s/ingest")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file()).collect()
}

#[tokio::test]
async fn every_request_of_a_pull_survives_a_passing_failure() {
    let statuses = ["408 Timeout", "429 Too Many", "500 Error", "503 Unavailable", "504 Gateway Timeout"];
    let failures = statuses.map(Answer::Bare).into_iter().chain([Answer::Closed, Answer::Cut(vec![b' '; 9], 0)]);
    let pulls = failures.map(|failure| async move {
        let fail_once = |(path, answer): (String, Answer)| (path, in_turn([failure.clone(), answer]));
        let registry = Registry::start(Some(""), image().into_iter().map(fail_once)).await;
        let token = format!(r#"{{"token": "t0ken-of-{}"}}"#, registry.name);
        registry.paths.lock().unwrap().extend([fail_once(("/token".to_owned(), Answer::Whole(token.into_bytes())))]);
        registry.pull(&Auth::Anonymous).await.unwrap();
        assert_eq!(registry.asked(), (0, 10));
    });
    join_all(pulls).await;
}

#[tokio::test]
async fn a_lasting_failure_is_given_up_and_a_refusal_not_repeated() {
    for (status, requests) in [("500 Error", 5), ("400 Bad Request", 1), ("403 Forbidden", 1), ("404 Not Found", 1)] {
        let registry = Registry::start(None, [(image().remove(0).0, Answer::Bare(status))]).await;
        let error = registry.pull(&Auth::Anonymous).await.unwrap_err().to_string();
        assert!(error.contains(&format!("HTTP {}", &status[..3])), "{error}");
        assert_eq!(registry.asked(), (0, requests), "{status}");
    }
}

const SAVED_BYTES: usize = 7000;

/// A registry, and a store with the beginning of its layer. The layer is then served whole, with its offsets recorded.
async fn interrupted() -> (Arc<Registry>, tempfile::TempDir, Arc<Mutex<Vec<usize>>>) {
    let mut paths = image_with(&[7; 20_000]);
    let (path, layer) = paths.pop().unwrap();
    paths.push((path.clone(), in_turn([Answer::Cut(body(&layer), SAVED_BYTES), Answer::Bare("403 Forbidden")])));
    let (registry, directory) = (Registry::start(None, paths).await, tempfile::tempdir().unwrap());
    let error = registry.pull_into(&registry.store(directory.path()), &Auth::Anonymous).await.unwrap_err();
    assert!(error.to_string().contains("failed at byte 7000"), "{error}");
    let offsets = Arc::new(Mutex::new(Vec::new()));
    registry.paths.lock().unwrap().insert(path, Answer::Ranged(body(&layer), Arc::clone(&offsets)));
    (registry, directory, offsets)
}

#[tokio::test]
async fn the_next_pull_continues_a_download_unless_its_beginning_is_damaged() {
    let pulls = [false, true].map(|is_damaged| async move {
        let (registry, directory, offsets) = interrupted().await;
        if is_damaged {
            let path = partials(directory.path()).remove(0);
            let mut saved = std::fs::read(&path).unwrap();
            saved[SAVED_BYTES - 1] = 0;
            std::fs::write(path, saved).unwrap();
        }
        let pulled = registry.pull_into(&registry.store(directory.path()), &Auth::Anonymous).await.unwrap();
        assert_eq!(std::fs::read(pulled.stack()[0].join("hello")).unwrap(), [7; 20_000]);
        let expected = if is_damaged { vec![SAVED_BYTES, 0] } else { vec![SAVED_BYTES] };
        assert_eq!(*offsets.lock().unwrap(), expected);
        assert!(partials(directory.path()).is_empty());
    });
    join_all(pulls).await;
}

#[tokio::test]
async fn a_registry_that_refuses_the_range_is_asked_for_the_whole_layer() {
    let (registry, directory, _) = interrupted().await;
    let (path, layer) = image_with(&[7; 20_000]).pop().unwrap();
    registry.paths.lock().unwrap().insert(path, in_turn([Answer::Bare("416 Range Not Satisfiable"), layer]));
    registry.pull_into(&registry.store(directory.path()), &Auth::Anonymous).await.unwrap();
}

#[tokio::test]
async fn an_unfinished_download_goes_when_it_is_old_or_the_disk_is_full() {
    let (registry, directory, _) = interrupted().await;
    let path = partials(directory.path()).remove(0);
    let survives = |high_percent| {
        let limits = gc::Limits { high_percent, ..gc::Limits::default() };
        registry.store(directory.path()).collect(&limits, Default::default).unwrap();
        path.exists()
    };
    assert!(survives(101) && !survives(0));
    let two_days_ago = std::time::SystemTime::now() - Duration::from_secs(48 * 3600);
    std::fs::File::create(&path).unwrap().set_modified(two_days_ago).unwrap();
    assert!(!survives(101));
}

#[tokio::test]
async fn a_limit_on_downloads_spares_the_images_that_the_node_has() {
    let (registry, directory) = (Registry::start(None, image()).await, tempfile::tempdir().unwrap());
    let store = registry.store(directory.path());
    let first = registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
    let mut paths = image();
    paths.push(("/v2/web/manifests/same".to_owned(), paths[0].1.clone()));
    paths.push(("/v2/web/manifests/other".to_owned(), image_with(b"other").remove(0).1));
    paths.push(("/v2/foreign/manifests/1".to_owned(), paths[0].1.clone()));
    registry.paths.lock().unwrap().extend(limited(paths));
    let pull = async |name: &str| {
        let pulled =
            store.ensure(&format!("{}/{name}", registry.name), PullPolicy::Always, &Auth::Anonymous, drop).await;
        pulled.map(|image| image.id.clone()).map_err(|error| error.registry_failure())
    };
    assert_eq!(pull("web:other").await, Err(Some(RegistryFailure::DownloadLimited)));
    assert_eq!(pull("web:1").await, Ok(first.id.clone()));
    assert_eq!(pull("web:same").await, Ok(first.id.clone()));
    assert_eq!(pull("foreign:1").await, Err(Some(RegistryFailure::DownloadLimited)), "a digest gives no access");

    registry.paths.lock().unwrap().extend(limited(image_with(b"moved")));
    assert_eq!(pull("web:1").await, Err(Some(RegistryFailure::DownloadLimited)));
    registry.paths.lock().unwrap().insert("HEAD".to_owned(), Answer::Bare("405 Method Not Allowed"));
    assert_eq!(pull("web:1").await, Err(Some(RegistryFailure::LookupLimited)));
}
