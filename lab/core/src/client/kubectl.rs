//! Reaches any Kubernetes or Trellis cluster by running `kubectl`, which handles every kind of credential.

mod credentials;
mod streams;
#[cfg(test)]
mod tests;

use std::{
    ffi::{OsStr, OsString},
    io::{self, Read, Write},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use trellis_model::{AnyObject, Resource, Typed, k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta};
use trellis_proto::patience::stretched;

pub use self::streams::Change;
use super::{decode_json, invalid};
use crate::{
    Error, Result,
    base::{
        concurrency::lock,
        process::{Output, exit_code},
    },
};

const CALL_LIMIT: Duration = Duration::from_secs(30);
/// The least time between two equal calls, because callers poll and each call is a process.
const REPEAT_DELAY: Duration = Duration::from_millis(500);
const POLL_PERIOD: Duration = Duration::from_millis(5);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// An error shows the end of the standard error.
const MAX_ERROR_LINES: usize = 10;

/// One context of the user's kubeconfig. Its methods for objects behave like those of [`super::Client`].
#[derive(Clone, Debug)]
pub struct Kubectl {
    program: PathBuf,
    context: String,
    last_call: Arc<Mutex<Option<Call>>>,
}

#[derive(Debug)]
struct Call {
    args: Vec<OsString>,
    ended: Instant,
}

#[derive(Deserialize)]
struct List {
    #[serde(default)]
    metadata: ListMeta,
    items: Vec<Box<RawValue>>,
}

impl List {
    fn parse(kind: Resource, json: &str) -> Result<Self> {
        serde_json::from_str(json).map_err(|error| invalid(kind, &error))
    }

    fn objects(&self, kind: Resource) -> Result<Vec<AnyObject>> {
        self.items.iter().map(|item| decode_json(kind, item.get().as_bytes())).collect()
    }
}

impl Kubectl {
    /// Refuses an empty name, which `kubectl` would take for the current context.
    pub fn new(context: &str) -> Result<Self> {
        if context.is_empty() {
            return Err(Error::Format { what: "--context".to_owned(), why: "the name is empty".to_owned() });
        }
        Ok(Self { program: "kubectl".into(), context: context.to_owned(), last_call: Arc::default() })
    }

    /// The context's name.
    #[must_use]
    pub fn context(&self) -> &str {
        &self.context
    }

    /// `kubectl --context=NAME`, without a deadline. Its own process group keeps Ctrl-C from it.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        // The user's preferences could change the defaults of flags, such as `delete --interactive`.
        command.arg(format!("--context={}", self.context)).env("KUBERC", "off").process_group(0);
        command.envs(self.environment());
        command
    }

    /// Runs `argv` in the Pod's default container, with the standard input connected and without a deadline.
    #[must_use]
    pub fn exec(&self, namespace: &str, pod: &str, argv: &[&str]) -> Command {
        let mut command = self.command();
        command.args(["exec", "-i", &format!("--namespace={namespace}"), &format!("pod/{pod}"), "--"]).args(argv);
        command
    }

    /// Returns the standard output of a call that must succeed within 30 s.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        self.run_within(args, &[], stretched(CALL_LIMIT))
    }

    /// Like [`Kubectl::run`], with a standard input and another deadline.
    pub fn run_within(&self, args: &[impl AsRef<OsStr>], input: &[u8], limit: Duration) -> Result<String> {
        let args: Vec<OsString> = args.iter().map(OsString::from).collect();
        let repeated = lock(&self.last_call).take_if(|call| call.args == args && input.is_empty());
        if let Some(call) = repeated {
            thread::sleep(REPEAT_DELAY.saturating_sub(call.ended.elapsed()));
        }
        let command = || {
            let mut command = self.command();
            command.args(&args);
            command
        };
        let what = describe(&command());
        let mut output = Self::output(command(), input, limit);
        if output.as_ref().is_ok_and(|output| self.forget_refused_token(output)) {
            output = Self::output(command(), input, limit);
        }
        *lock(&self.last_call) = Some(Call { args, ended: Instant::now() });
        let output = output?;
        if output.code != 0 {
            return Err(failure(what, output.code, &output.stderr));
        }
        Ok(output.stdout)
    }

    /// Runs a [`Kubectl::command`] or [`Kubectl::exec`], whatever its exit code. At the deadline it is killed.
    pub fn output(mut command: Command, input: &[u8], limit: Duration) -> Result<Output> {
        let (what, deadline) = (describe(&command), Instant::now() + limit);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn().map_err(cannot_start)?;
        let (stdin, input) = (child.stdin.take(), input.to_vec());
        thread::spawn(move || stdin.map(|mut stdin| stdin.write_all(&input)));
        let (stdout, stderr) = (capture(child.stdout.take()), capture(child.stderr.take()));
        let status = loop {
            let is_drained = stdout.is_finished() && stderr.is_finished();
            if is_drained && let Some(status) = child.try_wait().map_err(Error::io(&what))? {
                break status;
            }
            if Instant::now() >= deadline {
                kill(&mut child);
                return Err(timed_out(what, limit));
            }
            thread::sleep(POLL_PERIOD);
        };
        let text = |reader: JoinHandle<io::Result<String>>| {
            reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(Error::io(&what))
        };
        Ok(Output { code: exit_code(status).into(), stdout: text(stdout)?, stderr: text(stderr)? })
    }

    /// Kubernetes finishes deleting a Namespace only while every API group answers.
    #[must_use]
    pub fn can_delete_namespaces(&self) -> bool {
        if let Ok(available) =
            self.run(&["get", "apiservices", "--output=jsonpath={.items[*].status.conditions[*].status}"])
        {
            return !available.contains("False");
        }
        // Discovery needs no permission, but does not always report such a group.
        let mut command = self.command();
        command.args(["api-resources", "--output=name"]);
        let is_partial = |output: Output| output.code != 0 && !output.stdout.is_empty();
        !Self::output(command, &[], stretched(CALL_LIMIT)).is_ok_and(is_partial)
    }

    /// `None` if the object does not exist.
    pub fn get<T: Typed>(&self, namespace: &str, name: &str) -> Result<Option<T>> {
        Ok(self.get_any(T::RESOURCE, namespace, name)?.and_then(T::from_owned))
    }

    pub(super) fn get_any(&self, kind: Resource, namespace: &str, name: &str) -> Result<Option<AnyObject>> {
        let json = self.run_on(&["get", "--ignore-not-found", "--output=json"], kind, namespace, name)?;
        if json.trim().is_empty() { Ok(None) } else { decode_json(kind, json.as_bytes()).map(Some) }
    }

    /// An empty namespace stands for all.
    pub fn list<T: Typed>(&self, namespace: &str, selector: &str) -> Result<Vec<T>> {
        Ok(self.list_any(T::RESOURCE, namespace, selector)?.into_iter().filter_map(T::from_owned).collect())
    }

    pub(super) fn list_any(&self, kind: Resource, namespace: &str, selector: &str) -> Result<Vec<AnyObject>> {
        let scope = if namespace.is_empty() { "--all-namespaces".to_owned() } else { namespace_flag(namespace) };
        let selector = format!("--selector={selector}");
        let json = self.run(&["get", &kind.qualified_plural(), &scope, &selector, "--output=json"])?;
        List::parse(kind, &json)?.objects(kind)
    }

    /// Creates or updates the object.
    pub fn apply(&self, object: impl Into<AnyObject>) -> Result<()> {
        self.send("apply", &object.into())
    }

    /// Fails if the object exists.
    pub fn create(&self, object: impl Into<AnyObject>) -> Result<()> {
        self.send("create", &object.into())
    }

    /// Applies a JSON merge patch.
    pub fn patch<T: Typed>(&self, namespace: &str, name: &str, patch: &Value) -> Result<()> {
        self.run_on(&["patch", "--type=merge", &format!("--patch={patch}")], T::RESOURCE, namespace, name).map(drop)
    }

    /// Starts the deletion of the object, if it exists.
    pub fn delete<T: Typed>(&self, namespace: &str, name: &str, grace_seconds: Option<i64>) -> Result<()> {
        let grace = format!("--grace-period={}", grace_seconds.unwrap_or(-1));
        self.run_on(&["delete", "--ignore-not-found", "--wait=false", &grace], T::RESOURCE, namespace, name).map(drop)
    }

    fn send(&self, verb: &str, object: &AnyObject) -> Result<()> {
        // A typed object has no unknown fields, and validation would download the OpenAPI document.
        let args = [verb, "--validate=false", &namespace_flag(object.namespace()), "--filename=-"];
        self.run_within(&args, &object.encode(), stretched(CALL_LIMIT)).map(drop)
    }

    fn run_on(&self, args: &[&str], kind: Resource, namespace: &str, name: &str) -> Result<String> {
        let (scope, object) = (namespace_flag(namespace), format!("{}/{name}", kind.qualified_plural()));
        self.run(&[args, &[scope.as_str(), object.as_str()]].concat())
    }
}

/// Without the flag, `kubectl` would use the context's namespace.
fn namespace_flag(namespace: &str) -> String {
    format!("--namespace={}", if namespace.is_empty() { "default" } else { namespace })
}

fn capture(stream: Option<impl Read + Send + 'static>) -> JoinHandle<io::Result<String>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(stream) = stream {
            stream.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut bytes)?;
        }
        if bytes.len() as u64 > MAX_OUTPUT_BYTES {
            return Err(io::Error::other(format!("its output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20)));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    })
}

/// Also kills a credential plugin. The child must not have been reaped, or its process group could be another's.
fn kill(child: &mut Child) {
    let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
    let _ = child.wait();
}

fn describe(command: &Command) -> String {
    let words: Vec<_> = command.get_args().map(OsStr::to_string_lossy).collect();
    format!("kubectl {:.300}", printable(&words.join(" ")))
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn cannot_start(error: io::Error) -> Error {
    if error.kind() != io::ErrorKind::NotFound {
        return Error::io("run kubectl")(error);
    }
    Error::Lacking { what: "kubectl was not found".to_owned(), how: "install it in a directory on PATH".to_owned() }
}

fn timed_out(what: String, limit: Duration) -> Error {
    Error::Deadline { what, seconds: limit.as_secs(), last: "it was still running".to_owned() }
}

fn failure(what: String, code: i32, stderr: &str) -> Error {
    let skipped = stderr.lines().count().saturating_sub(MAX_ERROR_LINES);
    let output = stderr.lines().skip(skipped).map(|line| format!("\n    {:.1000}", printable(line))).collect();
    Error::Command { what, status: format!("exit code {code}"), output }
}
