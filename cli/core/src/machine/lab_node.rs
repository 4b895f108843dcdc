//! A node of `trellis-lab`, where the lab's init process runs the daemons instead of systemd.
//!
//! The init takes one line of JSON on its socket, and answers with one.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use trellis_proto::patience::stretched;

use crate::error::CliError;

/// Where the lab has the agent create the Pods' cgroups.
pub const POD_CGROUP: &str = "/";
const SOCKET: &str = "/run/lab/control.sock";
const DESCRIPTOR_STORE: &str = "/run/netd-notify.sock";
/// In the order in which they are stopped.
const DAEMONS: [&str; 3] = ["node-agent", "control-plane", "netd"];
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(25);
const MAX_REPLY_BYTES: u64 = 1 << 20;

/// Whether this program runs on a node of a lab.
pub fn is_this_machine() -> bool {
    Path::new(SOCKET).exists()
}

/// Stops them for good, and waits until they have exited. Pods keep running.
pub fn stop_daemons() -> Result<(), CliError> {
    for name in DAEMONS {
        ask(&json!({"do": "stop", "name": name}))?;
        let deadline = Instant::now() + stretched(STOP_TIMEOUT);
        while is_running(name)? {
            if Instant::now() >= deadline {
                return Err(CliError::Timeout(format!("waiting for {name} to stop")));
            }
            std::thread::sleep(POLL_PERIOD);
        }
    }
    // The init closes netd's DNS sockets after its next request. That of an earlier release has no store.
    let _ = UnixDatagram::unbound().and_then(|socket| socket.send_to(b"FDSTOREREMOVE=1", DESCRIPTOR_STORE));
    ask(&json!({"do": "list"})).map(drop)
}

fn is_running(name: &str) -> Result<bool, CliError> {
    let reply = ask(&json!({"do": "list"}))?;
    let mut daemons = reply["daemons"].as_array().into_iter().flatten();
    Ok(daemons.any(|daemon| daemon["name"] == name && !daemon["pid"].is_null()))
}

fn ask(request: &Value) -> Result<Value, CliError> {
    let exchange = || -> io::Result<Value> {
        let mut stream = UnixStream::connect(SOCKET)?;
        stream.set_read_timeout(Some(STOP_TIMEOUT))?;
        stream.write_all(format!("{request}\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream.take(MAX_REPLY_BYTES)).read_line(&mut line)?;
        let reply: Value = serde_json::from_str(&line)?;
        match reply["why"].as_str() {
            Some(refusal) => Err(io::Error::other(refusal)),
            None => Ok(reply),
        }
    };
    exchange().map_err(|error| CliError::Local(format!("cannot stop the daemons through {SOCKET}: {error}")))
}
