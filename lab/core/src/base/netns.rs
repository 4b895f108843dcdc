//! Doing something inside another network namespace: on a thread of its own that then ends.

use std::{fs::File, panic, thread};

use nix::sched::{CloneFlags, setns, unshare};

use crate::{Error, Result, base::concurrency::local_runtime};

/// Runs `work` on a thread inside the network namespace of process `pid`.
pub fn inside<T: Send + 'static>(pid: i32, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let path = format!("/proc/{pid}/ns/net");
    let namespace = File::open(&path).map_err(Error::io(path.clone()))?;
    on_own_thread(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).map_err(Error::errno(format!("enter {path}")))?;
        work()
    })
}

/// Runs an async `work` with a runtime of its own inside the network namespace of process `pid`.
pub fn inside_async<T, F>(pid: i32, work: impl FnOnce() -> F + Send + 'static) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>>,
{
    inside(pid, move || block_on(work()))
}

/// Runs an async `work` in a new network namespace, which the kernel removes afterwards with all that is in it.
pub(crate) fn temporary<F: Future<Output = Result<()>>>(work: impl FnOnce() -> F + Send + 'static) -> Result<()> {
    on_own_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(Error::errno("create a network namespace"))?;
        block_on(work())
    })
}

fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let started = thread::Builder::new().name("in-netns".to_owned()).spawn(work);
    match started.map_err(Error::io("start a thread"))?.join() {
        Ok(result) => result,
        Err(panicked) => panic::resume_unwind(panicked),
    }
}

/// Runs `work` on a new runtime, in this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    local_runtime()?.block_on(work)
}
