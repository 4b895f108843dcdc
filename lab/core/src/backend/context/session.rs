//! The time in which one command owns the cluster: from the locks and the Lease until everything is removed.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::{fs::DirBuilderExt, process::CommandExt},
    process::{Child, Command, Stdio},
    sync::mpsc::Sender,
};

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use super::{KubeContext, lease::Holder};
use crate::{Error, Result, backend::chaos::test_is_running, base::concurrency};

/// Held by a test or a cleanup. A second one is refused.
const OWNER_LOCK: &str = "owner.lock";
/// Taken first, and held throughout a cleanup, so that others wait for that instead of being refused.
const QUEUE_LOCK: &str = "queue.lock";
/// With it, the next owner of the lock need not wait for a killed test's Lease to expire.
const IDENTITY: &str = "identity";
const WATCHDOG_LOG: &str = "watchdog.log";

pub(super) struct Session {
    holder: Holder,
    _renewal: Sender<()>,
    _lock: Flock<File>,
    /// It cleans up when its standard input closes.
    watchdog: Child,
}

/// What the caller does during a cleanup.
type Step<'a> = &'a dyn Fn() -> Result<()>;

impl KubeContext {
    /// Takes the Lease, calls `recover` for what a killed test has left, and starts the helpers. Further calls do nothing.
    pub fn begin(&self, recover: Step<'_>) -> Result<()> {
        if concurrency::lock(&self.session).is_some() {
            return Ok(());
        }
        let queue = self.lock(QUEUE_LOCK, FlockArg::LockExclusive)?;
        let lock = self.lock(OWNER_LOCK, FlockArg::LockExclusiveNonblock)?;
        drop(queue);
        let holder = self.holder()?;
        let watchdog = self.start_watchdog()?;
        match holder.acquire() {
            Ok(renewal) => {
                *concurrency::lock(&self.session) = Some(Session { holder, _renewal: renewal, _lock: lock, watchdog })
            }
            Err(error) => {
                dismiss(watchdog);
                return Err(error);
            }
        }
        recover()?;
        self.helpers.install()
    }

    /// Fails unless this test still holds the Lease.
    pub fn renew_lease(&self) -> Result<()> {
        self.holder()?.renew()
    }

    /// Like [`KubeContext::clean`], if this process has begun a test. After an error, the watchdog keeps trying.
    pub fn end(&self, undo_faults: Step<'_>, remove_objects: Step<'_>) -> Result<()> {
        let Some(session) = concurrency::lock(&self.session).take() else { return Ok(()) };
        let undone = undo_faults();
        undone.and(self.remove(&session.holder, remove_objects))?;
        dismiss(session.watchdog);
        self.remove_state();
        Ok(())
    }

    /// Removes what a killed test has left. A test that is running is refused with [`Error::Lacking`].
    pub fn clean(&self, undo_faults: Step<'_>, remove_objects: Step<'_>) -> Result<()> {
        let _queue = self.lock(QUEUE_LOCK, FlockArg::LockExclusive)?;
        let _lock = self.lock(OWNER_LOCK, FlockArg::LockExclusiveNonblock)?;
        let undone = undo_faults();
        undone.and(self.remove(&self.holder()?, remove_objects))?;
        self.remove_state();
        Ok(())
    }

    fn remove(&self, holder: &Holder, remove_objects: Step<'_>) -> Result<()> {
        if holder.namespace()?.is_none() {
            return remove_objects();
        }
        let _renewal = holder.acquire()?;
        // The helpers go first, because a frozen Pod cannot terminate.
        let removed = self.helpers.remove().and(remove_objects());
        removed.and(holder.delete_namespace())
    }

    /// The locks stay, because another process may have opened them.
    fn remove_state(&self) {
        for entry in fs::read_dir(&self.layout.root).into_iter().flatten().flatten() {
            if entry.file_name() != OWNER_LOCK && entry.file_name() != QUEUE_LOCK {
                let _ = fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path()));
            }
        }
    }

    fn lock(&self, name: &str, how: FlockArg) -> Result<Flock<File>> {
        let path = self.layout.root.join(name);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.layout.root);
        let file = created.and_then(|()| File::create(&path)).map_err(Error::io(path.display().to_string()))?;
        Flock::lock(file, how).map_err(|(_, errno)| match errno {
            Errno::EWOULDBLOCK => test_is_running(&format!("context {:?}", self.kubectl.context())),
            _ => Error::errno(path.display().to_string())(errno),
        })
    }

    fn holder(&self) -> Result<Holder> {
        let path = self.layout.root.join(IDENTITY);
        let mut identity = fs::read_to_string(&path).unwrap_or_default();
        if identity.is_empty() {
            let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            identity = format!("{}_{:08x}", host.trim(), rand::random::<u32>());
            fs::write(&path, &identity).map_err(Error::io(path.display().to_string()))?;
        }
        Ok(Holder { kubectl: self.kubectl.clone(), identity })
    }

    fn start_watchdog(&self) -> Result<Child> {
        let start = || {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("trellis-chaos-watchdog").args(["chaos", "clean", "--watchdog"]);
            command.arg(format!("--context={}", self.kubectl.context()));
            let log = File::create(self.layout.root.join(WATCHDOG_LOG))?;
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).process_group(0).spawn()
        };
        start().map_err(Error::io("start the watchdog"))
    }
}

fn dismiss(mut watchdog: Child) {
    let _ = watchdog.kill();
    let _ = watchdog.wait();
}
