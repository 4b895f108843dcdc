#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::future::ready;

use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{FutureExt, TryStreamExt};
use tonic::Code;

use super::*;
use crate::api::StatusRequest;
use crate::pki::CertificateAuthority;
use crate::status::{TOO_MANY_REQUESTS, with_details};
use crate::tls::{ClientTls, install_crypto};

const DEADLINE: Duration = Duration::from_secs(60);
const NEVER: Duration = Duration::from_secs(3600);
const TIMING: Timing =
    Timing { silence: NEVER, linger: Duration::ZERO, established: NEVER, retry_delay: Duration::ZERO, give_up: NEVER };

type Item = Result<WatchEvent, Status>;

fn connect(endpoints: Vec<String>) -> Connection {
    install_crypto();
    let ca = CertificateAuthority::create("c").unwrap();
    Connection::new(endpoints, ClientTls::without_certificate(ca.certificate_pem()).unwrap())
}

/// They are never dialed: the tests script their streams.
fn members(count: usize) -> Connection {
    connect((0..count).map(|index| format!("unix:///unused/{index}")).collect())
}

fn index_of(chan: &Chan) -> usize {
    chan.shared.lock().current
}

fn change(revision: u64) -> Item {
    Ok(WatchEvent { r#type: EventType::Added.into(), object: None, revision })
}

fn bookmark(revision: u64) -> Item {
    Ok(WatchEvent { r#type: EventType::Bookmark.into(), object: None, revision })
}

fn unavailable() -> Item {
    Err(Status::unavailable("no quorum"))
}

fn then_silent(items: Vec<Item>) -> BoxStream<'static, Item> {
    stream::iter(items).chain(stream::pending()).boxed()
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(DEADLINE, future).await.expect("the watch is stuck")
}

#[tokio::test]
async fn any_number_of_watches_advance_by_one_member_together() {
    let failures: [fn() -> BoxStream<'static, Item>; 4] = [
        || then_silent(vec![bookmark(7), unavailable()]),
        || then_silent(vec![bookmark(7), Err(Status::from_error(Box::new(std::io::Error::other("reset"))))]),
        || stream::iter([bookmark(7)]).boxed(),
        || then_silent(vec![bookmark(7)]),
    ];
    let timing = Timing { silence: Duration::from_millis(1), linger: NEVER, ..TIMING };
    for failure in failures {
        for (size, count) in [(2, 2), (3, 1), (3, 2), (3, 3), (3, 12), (5, 5)] {
            let connection = members(size);
            let open = |chan: Chan, from| match index_of(&chan) {
                0 => ready(Ok(failure())),
                _ => ready(Ok(then_silent(vec![change(from + 1)]))),
            };
            let mut watches: Vec<_> = (0..count).map(|_| Watch::new(connection.clone(), 1, open, timing)).collect();
            for revision in [7, 8] {
                for delivery in within(join_all(watches.iter_mut().map(Watch::next))).await {
                    assert_eq!(delivery.unwrap().message.revision, revision);
                }
            }
            assert_eq!(connection.in_use(), 1, "{count} watches, {size} members");
        }
    }
}

#[tokio::test]
async fn two_watches_that_open_on_a_dead_member_do_not_circle_back_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let connection = connect((0..3).map(|index| format!("unix://{}/{index}", dir.path().display())).collect());
    let open = |chan: Chan, _| async move {
        if index_of(&chan) == 0 {
            // A real dial, whose failure already advances the connection.
            crate::api::cluster_client::ClusterClient::new(chan).status(StatusRequest {}).await?;
        }
        Ok(then_silent(vec![change(2)]))
    };
    let both = stream::select(connection.watch(1, open), connection.watch(1, open));
    within(both.take(2).try_collect::<Vec<_>>()).await.unwrap();
    assert_eq!(connection.in_use(), 1);
}

#[tokio::test]
async fn calls_that_wait_for_a_paused_member_share_one_handshake_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let paused = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let connection = connect(vec![format!("unix://{}", path.display())]);
    paused.set_nonblocking(true).unwrap();
    let call = || async { connection.cluster().status(StatusRequest {}).await.unwrap_err() };
    for status in within(join_all((0..4).map(|_| call()))).await {
        assert!(retryable(&status) && status.message().contains("api.sock: no answer"), "{status}");
    }
    assert_eq!(paused.incoming().map_while(Result::ok).count(), 1);
    drop(paused);
    std::fs::remove_file(&path).unwrap();
    let status = within(call()).await;
    assert!(status.message().contains("No such file"), "a later call dials again: {status}");
}

#[tokio::test]
async fn a_watch_resumes_from_its_last_revision_but_not_inside_the_initial_list() {
    let mut streams = [
        vec![change(5), unavailable()],
        vec![change(5), change(3), bookmark(6), change(7), unavailable()],
        vec![change(8), bookmark(8), change(9)],
    ]
    .into_iter();
    let mut opened = Vec::new();
    let watch = members(3).watch(0, |chan, from| {
        opened.push((index_of(&chan), from));
        ready(Ok(then_silent(streams.next().unwrap())))
    });
    let seen = watch.take(8).map_ok(|delivery| (delivery.message.revision, delivery.catching_up));
    let seen: Vec<_> = within(seen.try_collect()).await.unwrap();
    assert_eq!(seen, [(5, false), (5, true), (3, true), (6, false), (7, false), (8, true), (8, false), (9, false)]);
    assert_eq!(opened, [(0, 0), (1, 0), (2, 7)]);
}

#[tokio::test]
async fn a_quiet_watch_follows_a_call_that_left_its_member() {
    let connection = members(3);
    let open = |chan: Chan, from| match index_of(&chan) {
        0 => ready(Ok(then_silent(Vec::new()))),
        _ => ready(Ok(then_silent(vec![change(from + 1)]))),
    };
    let mut watch = Watch::new(connection.clone(), 4, open, TIMING);
    let mut next = Box::pin(watch.next());
    assert!(next.as_mut().now_or_never().is_none());
    connection.leave(connection.in_use());
    let delivery = within(next).await.unwrap();
    assert_eq!((delivery.message.revision, delivery.catching_up, connection.in_use()), (5, true, 1));
}

#[tokio::test]
async fn a_working_stream_is_read_while_the_next_member_hangs() {
    let connection = members(3);
    let (send, messages) = futures::channel::mpsc::unbounded();
    let first = RefCell::new(Some(messages.boxed()));
    let open = |_, _| async {
        let Some(messages) = first.take() else {
            send.unbounded_send(change(5)).unwrap();
            return std::future::pending().await;
        };
        connection.leave(0);
        Ok(messages)
    };
    let delivery = within(Watch::new(connection.clone(), 4, open, TIMING).next()).await.unwrap();
    assert_eq!((delivery.message.revision, delivery.catching_up), (5, false));
}

#[tokio::test]
async fn throttling_and_refusals_do_not_leave_the_member() {
    for code in [Code::OutOfRange, Code::PermissionDenied, Code::NotFound] {
        let connection = members(3);
        let busy = with_details(Code::ResourceExhausted, "busy", TOO_MANY_REQUESTS, Vec::new());
        let mut errors = [busy, Status::new(code, "refused")].into_iter();
        let watch = connection.watch(1, |_, _| ready(Ok(then_silent(vec![Err(errors.next().unwrap())]))));
        let codes: Vec<Code> = within(watch.map(|item| item.unwrap_err().code()).collect()).await;
        assert_eq!((codes, connection.in_use()), (vec![code], 0));
    }
}

#[tokio::test]
async fn a_watch_that_fails_on_every_member_ends_with_the_cause() {
    let open = |_, _| ready(Ok(then_silent(vec![unavailable()])));
    let mut watch = Watch::new(members(3), 1, open, Timing { give_up: Duration::from_millis(20), ..TIMING });
    assert_eq!(within(watch.next()).await.unwrap_err().message(), "no quorum");
}
