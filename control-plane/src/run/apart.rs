//! Work on a thread of its own. The controllers read every change a second time; on the thread that serves, the
//! answer to the write that made the change would wait for that.

use std::io;

use tokio::sync::{mpsc, oneshot};
use trellis_proto::thread::Lag;

/// Asks whether the thread still turns.
#[derive(Debug, Clone)]
pub(super) struct Pulse(mpsc::Sender<oneshot::Sender<()>>, Lag);

impl Pulse {
    pub(super) fn lag(&self) -> Lag {
        self.1.clone()
    }

    /// Returns when the work next lets go of its thread; `false` when it has ended.
    pub(super) async fn beats(&self) -> bool {
        let (answer, answered) = oneshot::channel();
        self.0.send(answer).await.is_ok() && answered.await.is_ok()
    }
}

/// Starts `work` on a thread called `name`, with timers but no sockets. The future that is answered ends with it, and ends it
/// when it is dropped.
///
/// # Errors
/// The system gives no thread.
pub(super) fn start<F>(name: &'static str, work: F) -> io::Result<(impl Future<Output = ()> + use<F>, Pulse)>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut running, ended) = oneshot::channel::<()>();
    let (give, given) = oneshot::channel::<tokio::runtime::Runtime>();
    let (ask, mut asked) = mpsc::channel::<oneshot::Sender<()>>(1);
    std::thread::Builder::new().name(name.to_owned()).stack_size(trellis_store::THREAD_STACK_BYTES).spawn(
        move || {
            let Ok(runtime) = given.blocking_recv() else { return };
            runtime.spawn(async move {
                while let Some(answer) = asked.recv().await {
                    // Who asked may have given up.
                    let _ = answer.send(());
                }
            });
            runtime.block_on(async {
                tokio::select! { () = work => {}, () = running.closed() => {} }
            });
        },
    )?;
    // Made once the thread is there to take it: a runtime must not be dropped within another.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_stack_size(trellis_store::THREAD_STACK_BYTES)
        .enable_time()
        .build()?;
    let lag = Lag::measure(name, runtime.handle());
    drop(give.send(runtime));
    Ok((async { drop(ended.await) }, Pulse(ask, lag)))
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
        timeout(SOON, start("apart", work).unwrap().0).await.unwrap();
        assert_eq!(told.try_recv().unwrap().as_deref(), Some("apart"));
    }

    #[tokio::test]
    async fn there_is_no_pulse_while_the_work_hangs_nor_after_its_end() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let (work, pulse) = start("apart", async move {
            held.recv().unwrap();
            std::future::pending().await
        })
        .unwrap();
        assert!(timeout(Duration::from_millis(50), pulse.beats()).await.is_err());
        release.send(()).unwrap();
        assert!(timeout(SOON, pulse.beats()).await.unwrap());
        drop(work);
        timeout(SOON, async { while pulse.beats().await {} }).await.unwrap();
    }

    #[tokio::test]
    async fn work_that_nobody_waits_for_is_ended() {
        let (mut tell, told) = oneshot::channel::<()>();
        drop(start("apart", async { drop(told.await) }).unwrap());
        timeout(SOON, tell.closed()).await.unwrap();
    }
}
