//! A question that has no answer yet, and how it is asked.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Code, Status};
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use crate::facts::{Facts, Question};

/// One object may meet several nodes that do not answer, one after another.
pub(crate) const OBJECT_TIME_LIMIT: Duration = Duration::from_secs(90);
/// For a question that is not essential. Its node may be down.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(6);

/// Stores an answer, or ends the diagnosis.
pub(crate) type Delivery = Box<dyn FnOnce(&mut Facts) -> Result<(), Status> + Send>;

/// A [`Question`] of any type.
pub(crate) trait OpenQuestion: Send + Sync {
    fn is_answered(&self, facts: &Facts) -> bool;
    /// `None` if the question is already in flight.
    fn start<'c>(
        &self,
        facts: &mut Facts,
        conn: &'c Connection,
        calls: &'c Semaphore,
    ) -> Option<BoxFuture<'c, Delivery>>;
}

impl<Q: Question> OpenQuestion for Q {
    fn is_answered(&self, facts: &Facts) -> bool {
        facts.answer(self).is_some()
    }

    fn start<'c>(
        &self,
        facts: &mut Facts,
        conn: &'c Connection,
        calls: &'c Semaphore,
    ) -> Option<BoxFuture<'c, Delivery>> {
        let question = facts.begin(self).then(|| self.clone())?;
        Some(Box::pin(async move {
            let _permit = calls.acquire().await;
            let limit = if Q::IS_ESSENTIAL { OBJECT_TIME_LIMIT } else { QUESTION_TIMEOUT };
            let answer = timeout(stretched(limit), question.fetch(conn)).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
            let delivery: Delivery = Box::new(move |facts| match answer {
                Err(status) if Q::IS_ESSENTIAL && status.code() != Code::PermissionDenied => Err(status),
                answer => {
                    facts.insert(question, answer);
                    Ok(())
                }
            });
            delivery
        }))
    }
}
