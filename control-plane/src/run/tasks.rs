//! The long-running tasks of a member.

use futures::future::BoxFuture;
use tokio::task::JoinSet;

/// A [`JoinSet`] that boxes its futures, so that tokio's task machinery is compiled once and not for each of them.
#[derive(Debug, Default)]
pub(super) struct Tasks(JoinSet<()>);

impl Tasks {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        self.0.spawn(task);
    }

    /// Waits until every task has ended.
    pub async fn join(&mut self) {
        while self.0.join_next().await.is_some() {}
    }

    /// Aborts the tasks and waits for them.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}
