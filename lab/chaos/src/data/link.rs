//! This machine's end of the way to a node's client Pods. It keeps the node's [relay](crate::relay) running.

use std::{collections::HashMap, io, process::Stdio, time::Duration};

use serde::Serialize;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, Command},
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    clock::Shared,
    environment::members::RETRY_DELAY,
    relay::{Answer, Config, Event, Failure, Order, QUEUED_ORDERS},
};

/// A relay exits when its stdin closes. The ssh process of a dead VM does not, and is killed after this.
const EXIT_LIMIT: Duration = Duration::from_secs(2);
const MAX_STDERR_BYTES: u64 = 1024;

type Call = (Order, oneshot::Sender<Answer>);

#[derive(Default)]
struct State {
    /// Closed once its relay is gone.
    calls: Option<mpsc::Sender<Call>>,
    /// What the last relay printed when it exited.
    exit: String,
}

#[derive(Clone)]
pub(super) struct Link {
    pub node: String,
    state: Shared<State>,
}

impl Link {
    pub fn new(node: &str) -> Self {
        Self { node: node.to_owned(), state: Shared::default() }
    }

    /// The relay enforces the order's timeout, so a call to a frozen node lasts until the node resumes.
    pub async fn call(&self, order: Order) -> Answer {
        let (sender, reply) = oneshot::channel();
        let calls = self.state.lock().calls.clone();
        if calls.is_none_or(|calls| calls.try_send((order, sender)).is_err()) {
            return Failure::NotStarted(self.state.lock().exit.clone()).into();
        }
        reply.await.unwrap_or(Failure::Disconnected.into())
    }

    /// Restarts the relay whenever it exits, until the sender of `stopped` is dropped.
    pub async fn supervise(self, mut command: Command, config: Config, mut stopped: oneshot::Receiver<()>) {
        // Its own process group keeps Ctrl-C from it.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        loop {
            let printed = match command.spawn() {
                Ok(mut child) => {
                    let is_stopped = tokio::select! {
                        _ = self.forward(&mut child, &config) => false,
                        _ = &mut stopped => true,
                    };
                    let printed = reap(child).await;
                    if is_stopped {
                        return;
                    }
                    printed
                }
                Err(error) => error.to_string(),
            };
            self.state.lock().exit = format!(" (the node's relay exited: {})", printed.trim());
            if timeout(RETRY_DELAY, &mut stopped).await.is_ok() {
                return;
            }
        }
    }

    async fn forward(&self, child: &mut Child, config: &Config) -> io::Result<()> {
        let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else { return Ok(()) };
        send(&mut stdin, config).await?;
        let mut lines = BufReader::new(stdout).lines();
        let (sender, mut calls) = mpsc::channel::<Call>(QUEUED_ORDERS);
        let mut pending: HashMap<(String, u32), oneshot::Sender<Answer>> = HashMap::new();
        loop {
            tokio::select! {
                Some((order, reply)) = calls.recv() => {
                    send(&mut stdin, &order).await?;
                    pending.insert((order.token, order.client), reply);
                }
                line = lines.next_line() => {
                    let Some(line) = line? else { return Ok(()) };
                    match serde_json::from_str(&line) {
                        Ok(Event::Listening) => *self.state.lock() = State { calls: Some(sender.clone()), exit: String::new() },
                        Ok(Event::Reply { token, client, answer }) => {
                            if let Some(caller) = pending.remove(&(token, client)) {
                                let _ = caller.send(answer);
                            }
                        }
                        Err(_) => {}
                    }
                }
            }
        }
    }
}

async fn send(stdin: &mut ChildStdin, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stdin.write_all(line.as_bytes()).await
}

/// Ends the process, whose stdin is closed, and returns the start of its stderr.
async fn reap(mut child: Child) -> String {
    drop(child.stdin.take());
    if timeout(EXIT_LIMIT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
    let mut printed = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        let _ = timeout(EXIT_LIMIT, stderr.take(MAX_STDERR_BYTES).read_to_end(&mut printed)).await;
    }
    String::from_utf8_lossy(&printed).into_owned()
}
