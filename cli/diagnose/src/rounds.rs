//! Judges objects, answers the questions that this has left open, and judges them again.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use crate::facts::Facts;
use crate::gather::question::{Delivery, OBJECT_TIME_LIMIT, OpenQuestion};
use crate::judge::{self, Subject};
use crate::{Error, Report};

const SURVEY_TIME_LIMIT: Duration = Duration::from_secs(30);
const OBJECTS_AT_ONCE: usize = 32;
const CALLS_AT_ONCE: usize = 32;

struct Waiting<'o> {
    object: Subject<'o>,
    open: Vec<Box<dyn OpenQuestion>>,
}

/// Begins with the first objects. Those that are left when the time runs out have no entry in the result.
pub(crate) async fn judge_all(
    conn: &Connection,
    facts: &mut Facts,
    objects: &[Subject<'_>],
) -> Result<Vec<Result<Report, Error>>, Status> {
    let deadline = Instant::now() + stretched(if objects.len() > 1 { SURVEY_TIME_LIMIT } else { OBJECT_TIME_LIMIT });
    let calls = Semaphore::new(CALLS_AT_ONCE);
    let mut in_flight = FuturesUnordered::new();
    let mut untouched = objects.iter();
    let mut waiting: Vec<Waiting<'_>> = Vec::new();
    let mut reports = Vec::new();
    while reports.len() < objects.len() && Instant::now() < deadline {
        let answered = waiting.iter().position(|entry| entry.open.iter().all(|question| question.is_answered(facts)));
        let next = match answered {
            Some(index) => Some(waiting.swap_remove(index).object),
            None if waiting.len() < OBJECTS_AT_ONCE => untouched.next().copied(),
            None => None,
        };
        let Some(object) = next else {
            let Ok(Some(delivery)) = timeout_at(deadline, in_flight.next()).await else { break };
            let deliver: Delivery = delivery;
            deliver(facts)?;
            continue;
        };
        let (report, open) = judge::judge(facts, object);
        if open.is_empty() {
            reports.push(report);
        } else {
            in_flight.extend(open.iter().filter_map(|question| question.start(facts, conn, &calls)));
            waiting.push(Waiting { object, open });
        }
    }
    Ok(reports)
}
