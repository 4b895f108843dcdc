//! Work on a thread of its own. The controllers read every change a second time; on the thread that serves, the
//! answer to the write that made the change would wait for that.

use std::io;

use tokio::sync::oneshot;

/// Starts `work` on a thread called `name`, with timers but no sockets. What is answered ends with it, and ends it
/// when it is dropped.
///
/// # Errors
/// The system gives no thread.
pub(super) fn start<F>(name: &str, work: F) -> io::Result<impl Future<Output = ()> + use<F>>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut running, ended) = oneshot::channel::<()>();
    let (give, given) = oneshot::channel::<tokio::runtime::Runtime>();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let Ok(runtime) = given.blocking_recv() else { return };
        runtime.block_on(async {
            tokio::select! { () = work => {}, () = running.closed() => {} }
        });
    })?;
    // Made once the thread is there to take it: a runtime must not be dropped within another.
    drop(give.send(tokio::runtime::Builder::new_current_thread().enable_time().build()?));
    Ok(async { drop(ended.await) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn work_is_done_on_its_thread_and_waited_for() {
        let (tell, mut told) = oneshot::channel();
        let work = async { tell.send(std::thread::current().name().map(str::to_owned)).unwrap() };
        timeout(SOON, start("apart", work).unwrap()).await.unwrap();
        assert_eq!(told.try_recv().unwrap().as_deref(), Some("apart"));
    }

    #[tokio::test]
    async fn work_that_nobody_waits_for_is_ended() {
        let (mut tell, told) = oneshot::channel::<()>();
        drop(start("apart", async { drop(told.await) }).unwrap());
        timeout(SOON, tell.closed()).await.unwrap();
    }
}
