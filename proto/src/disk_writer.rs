//! Keeps a daemon's tasks that sync files out of the way of its other tasks, which share few workers.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Spawns a task that syncs files between its awaits. Other tasks move to another thread whenever it runs.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return drop(tokio::spawn(task));
    }
    let mut task = Box::pin(task);
    tokio::spawn(std::future::poll_fn(move |context| tokio::task::block_in_place(|| task.as_mut().poll(context))));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_write_hangs() -> Result<(), Box<dyn std::error::Error>> {
        let (release, hanging) = mpsc::channel::<()>();
        let (started, has_started) = mpsc::channel();
        super::spawn(async move {
            let _ = started.send(());
            let _ = hanging.recv();
        });
        has_started.recv()?;
        let (ran, has_run) = mpsc::channel();
        tokio::spawn(async move { ran.send(()) });
        has_run.recv_timeout(Duration::from_secs(30))?;
        Ok(release.send(())?)
    }
}
