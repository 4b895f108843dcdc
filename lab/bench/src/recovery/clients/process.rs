//! Runs `clients.py` in a Pod's network namespace, and collects its results.

use std::{
    io::{BufRead, BufReader},
    net::Ipv4Addr,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    PYTHON,
    log::{Client, Event, Log},
};
use crate::{Error, Result, netns};

/// Several minutes of results, because they are not read while a node reboots.
const QUEUE: usize = 1 << 16;

pub(super) struct Clients {
    process: Child,
    events: Receiver<serde_json::Result<Event>>,
    pub log: Log,
}

impl Clients {
    /// Starts them in the network namespace of process `pod`. They connect to `victim` through `service`.
    pub fn start(pod: i32, service: Ipv4Addr, victim: Ipv4Addr, clients: &[Client]) -> Result<Self> {
        let mut command = Command::new(PYTHON);
        command.args(["-I", "-c", include_str!("clients.py"), &service.to_string(), &victim.to_string()]);
        for client in clients {
            command.args(json!(client).as_str());
        }
        // The libraries would use this machine's proxy variables.
        command.env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut process = netns::inside(pod, move || command.spawn().map_err(Error::io("start the clients")))?;
        let (sender, events) = mpsc::sync_channel(QUEUE);
        if let Some(stdout) = process.stdout.take() {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            thread::spawn(move || lines.try_for_each(|line| sender.send(serde_json::from_str(&line))));
        }
        Ok(Self { process, events, log: Log { victim, events: Vec::new() } })
    }

    /// Adds to the log until `done`, or until `limit` has passed.
    pub fn record(&mut self, limit: Duration, done: impl Fn(&Log) -> bool) -> Result<()> {
        let failed = |why: String| Error::Format { what: "the clients".to_owned(), why };
        let deadline = Instant::now() + limit;
        while !done(&self.log) {
            match self.events.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(event) => self.log.events.push(event.map_err(|error| failed(error.to_string()))?),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return Err(failed("their process exited".to_owned())),
            }
        }
        Ok(())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        // `wait` closes stdin, which ends the process.
        let _ = self.process.wait();
    }
}
