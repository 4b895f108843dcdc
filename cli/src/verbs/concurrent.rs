//! Makes one call for each of many objects, concurrently where their order does not matter.

use std::collections::HashSet;

use futures::future::join_all;
use futures::{Stream, StreamExt, stream};
use serde_json::Value;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::identity;

/// Calls in flight at once. The server commits concurrent writes in one batch.
const MAX_CALLS: usize = 64;
/// Objects above this size are sent one at a time, so that a slow link does not time a whole batch out.
pub(super) const LARGE_BYTES: usize = 64 * 1024;

/// The object that a call is about.
pub(super) struct Subject<'a> {
    kind: Kind,
    namespace: &'a str,
    name: &'a str,
    is_alone: bool,
}

impl<'a> Subject<'a> {
    pub(super) fn named(kind: Kind, namespace: &'a str, name: &'a str) -> Self {
        Self { kind, namespace: if kind.namespaced() { namespace } else { "" }, name, is_alone: false }
    }

    pub(super) fn of(kind: Kind, object: &'a Value) -> Self {
        let (namespace, name) = identity(object);
        Self::named(kind, namespace, name).alone_if(object.to_string().len() > LARGE_BYTES)
    }

    /// Keeps the call from overlapping with any other.
    pub(super) fn alone_if(self, condition: bool) -> Self {
        Self { is_alone: self.is_alone || condition, ..self }
    }
}

/// Each item with the result of its call, in the items' order.
///
/// No call is in flight while the caller has a result, so output that waits for a pager times nothing out. Callers stop
/// at an unreachable server, so that error comes last in its batch, after everything that is known to have been done.
pub(super) fn calls<'a, T, R, F>(
    items: &'a [T],
    subject: impl Fn(&'a T) -> Subject<'a>,
    call: impl Fn(&'a T) -> F + Copy,
) -> impl Stream<Item = (&'a T, Result<R, CliError>)> + Unpin
where
    F: Future<Output = Result<R, CliError>>,
{
    let finished = stream::iter(batches(items, subject)).then(move |batch: &'a [T]| async move {
        let results = join_all(batch.iter().map(call)).await;
        let mut results: Vec<(&'a T, Result<R, CliError>)> = batch.iter().zip(results).collect();
        results.sort_by_key(|(_, result)| result.as_ref().is_err_and(CliError::is_unreachable));
        stream::iter(results)
    });
    Box::pin(finished.flatten())
}

/// Splits items into runs whose calls may overlap: distinct objects of one kind.
fn batches<'a, T>(items: &'a [T], subject: impl Fn(&'a T) -> Subject<'a>) -> Vec<&'a [T]> {
    let subjects: Vec<Subject<'a>> = items.iter().map(subject).collect();
    let mut out = Vec::new();
    let mut names = HashSet::new();
    let mut start = 0;
    for (i, next) in subjects.iter().enumerate() {
        let first = &subjects[start];
        let id = (next.namespace, next.name);
        let is_repeated = !next.name.is_empty() && names.contains(&id);
        let must_wait = next.kind != first.kind || is_repeated || next.is_alone || first.is_alone;
        if i > start && (must_wait || i - start == MAX_CALLS) {
            out.push(&items[start..i]);
            start = i;
            names.clear();
        }
        names.insert(id);
    }
    out.push(&items[start..]);
    out
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use serde_json::json;
    use tonic::Status;

    use super::*;

    #[test]
    fn calls_overlap_only_where_order_does_not_matter() {
        let object = |kind: Kind, name: &str, bytes: usize| {
            (kind, json!({"metadata": {"name": name}, "data": "x".repeat(bytes)}))
        };
        let small = |name: &str| object(Kind::CONFIG_MAP, name, 1);
        let mut objects = vec![
            object(Kind::NAMESPACE, "a", 1),
            small("a"),
            small("b"),
            small("a"),
            small(""),
            small(""),
            object(Kind::CONFIG_MAP, "large", LARGE_BYTES),
        ];
        objects.extend((0..=MAX_CALLS).map(|i| small(&i.to_string())));
        let batches = batches(&objects, |(kind, object)| Subject::of(*kind, object));
        assert_eq!(batches.iter().map(|batch| batch.len()).collect::<Vec<_>>(), [1, 2, 3, 1, MAX_CALLS, 1]);
    }

    async fn answer(name: &str, log: &RefCell<Vec<String>>) -> Result<(), CliError> {
        log.borrow_mut().push(format!("start {name}"));
        if name == "slow" {
            tokio::task::yield_now().await;
        }
        log.borrow_mut().push(format!("end {name}"));
        match name {
            "missing" => Err(Status::not_found("x").into()),
            "unreachable" => Err(Status::unavailable("x").into()),
            _ => Ok(()),
        }
    }

    /// The calls and reports of a caller that stops at an unreachable server.
    async fn log_of(names: &[&str]) -> String {
        let log = RefCell::new(Vec::new());
        let mut results = calls(names, |name| Subject::named(Kind::POD, "default", name), |name| answer(name, &log));
        while let Some((name, result)) = results.next().await {
            log.borrow_mut().push(format!("report {name}"));
            if result.is_err_and(|error| error.is_unreachable()) {
                break;
            }
        }
        log.take().join(", ")
    }

    #[tokio::test]
    async fn results_keep_their_order_and_a_repeated_object_waits() {
        assert_eq!(
            log_of(&["slow", "missing", "slow"]).await,
            "start slow, start missing, end missing, end slow, report slow, report missing, \
             start slow, end slow, report slow"
        );
    }

    #[tokio::test]
    async fn what_was_done_is_reported_before_an_unreachable_server() {
        assert_eq!(
            log_of(&["unreachable", "a", "a"]).await,
            "start unreachable, end unreachable, start a, end a, report a, report unreachable"
        );
    }
}
