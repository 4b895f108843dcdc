//! `logs`: what a container wrote.

mod resume;

use std::time::{Duration, Instant};

use resume::{Part, Resume};
use tokio::sync::mpsc;
use trellis_client::{k8s_openapi::api::core::v1::Pod, object::Named};
use trellis_proto::api::{LogsRequest, pods_client::PodsClient};

use super::{Failures, container, pods_of};
use crate::duration;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::selector::SelectorFlag;
use crate::session::{Query, Session};
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis logs web-1
  trellis logs -f deploy/web --tail=20
  trellis logs deploy/web --all-pods
  trellis logs web-1 -c sidecar --previous
  trellis logs -l app=web --all-containers --since=5m";

/// A followed log that cannot be taken up again within this time ends: elections and a restarted
/// agent take seconds.
const RESUME_WITHIN: Duration = Duration::from_secs(30);
/// As kubectl: lines of each container when Pods are chosen by their labels.
const TAIL_OF_SELECTED: i64 = 10;
/// Between two tries.
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// Arguments of `logs`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// POD or TYPE/NAME
    #[arg(value_name = "POD|TYPE/NAME", required_unless_present = "selector")]
    target: Option<String>,
    /// The same as -c
    #[arg(value_name = "CONTAINER", conflicts_with_all = ["container", "all_containers"])]
    inline: Option<String>,
    /// Label selector for Pods, such as app=web
    #[arg(short = 'l', long, conflicts_with = "target")]
    selector: Option<SelectorFlag>,
    /// Container name [default: the Pod's default container]
    #[arg(short, long)]
    container: Option<String>,
    /// All containers of the Pod
    #[arg(long, conflicts_with = "container")]
    all_containers: bool,
    /// All Pods of the workload, with each line prefixed
    #[arg(long)]
    all_pods: bool,
    /// Stream new lines as they are written
    #[arg(short, long)]
    follow: bool,
    /// Print the logs of the container's previous instance
    #[arg(short, long)]
    previous: bool,
    /// Number of recent lines to print; -1 means all [default: -1, or 10 with -l]
    #[arg(long, value_name = "LINES", allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..))]
    tail: Option<i64>,
    /// Print only lines newer than this, such as 5m
    #[arg(long, value_parser = duration::seconds)]
    since: Option<u64>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Prefix each line with its Pod and container
    #[arg(long)]
    prefix: bool,
}

/// Prints the logs of each container meant.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let pods = match (&args.target, args.selector.as_ref().and_then(SelectorFlag::get)) {
        (Some(t), _) => {
            let (kind, name) = target::one(&session, t, Kind::POD).await?;
            let (pod, all) = pods_of(&session, kind, &name).await?;
            if all.len() > 1 && !args.all_pods {
                eprintln!("Found {} pods, using pod/{}", all.len(), pod.name());
            }
            if args.all_pods { all } else { vec![pod] }
        }
        (None, None) => {
            return Err(CliError::Usage("the selector is empty; specify a Pod or a label selector".into()));
        }
        (None, Some(selector)) => {
            let labels = selector.as_str().to_owned();
            session.list_typed(&Query { labels, ..Query::in_namespace(&session.namespace) }).await?
        }
    };
    let mut sources = Vec::new();
    for pod in &pods {
        for container in containers(pod, &args)? {
            sources.push((pod, container));
        }
    }
    if sources.is_empty() {
        eprintln!("No resources found in {} namespace.", session.namespace);
    }
    let prefix = args.prefix || args.all_pods;
    let sink = if sources.len() > 1 { Sink::SharedStdout } else { Sink::Stdout };
    let mut failures = Failures::new();
    // Followed together; one after the other otherwise, in order.
    if args.follow && sources.len() > 1 {
        let mut tasks = tokio::task::JoinSet::new();
        for (pod, container) in sources {
            let (session, sink) = (session.clone(), sink.clone());
            let (request, tag) = request(pod, &container, &args);
            tasks.spawn(async move { copy(&session, request, prefix.then_some(tag), &sink).await });
        }
        while let Some(done) = tasks.join_next().await {
            match done.unwrap_or_else(|e| Err(CliError::local(e))) {
                Ok(()) => {}
                // Whoever read has gone: so do the other streams.
                Err(e @ CliError::Exit(_)) => return Err(e),
                Err(e) => failures.add(&e),
            }
        }
        return failures.end();
    }
    for (pod, container) in sources {
        let (request, tag) = request(pod, &container, &args);
        if let Err(e) = copy(&session, request, prefix.then_some(tag), &sink).await {
            if matches!(e, CliError::Exit(_)) {
                return Err(e);
            }
            failures.add(&e);
        }
    }
    failures.end()
}

/// The containers whose logs are meant.
fn containers(pod: &Pod, args: &Args) -> Result<Vec<String>, CliError> {
    match args.all_containers {
        true => Ok(container::all(pod).map(|container| container.name).collect()),
        false => container::meant(pod, args.container.as_deref().or(args.inline.as_deref())).map(|c| vec![c]),
    }
}

fn request(pod: &Pod, container: &str, args: &Args) -> (LogsRequest, String) {
    let (namespace, name) = (pod.namespace(), pod.name());
    let tail = args.tail.unwrap_or(if args.selector.is_some() { TAIL_OF_SELECTED } else { -1 });
    let request = LogsRequest {
        namespace: namespace.to_owned(),
        pod: name.to_owned(),
        container: container.to_owned(),
        follow: args.follow,
        previous: args.previous,
        timestamps: args.timestamps,
        tail_lines: (tail >= 0).then(|| u32::try_from(tail).unwrap_or(u32::MAX)),
        // As for kubectl, 0 is no limit.
        since_seconds: args.since.filter(|s| *s > 0).and_then(|s| i64::try_from(s).ok()),
    };
    (request, format!("[pod/{name}/{container}] "))
}

/// Prints a container's whole log, until the container exits if `follow` is set.
pub(crate) async fn print(session: &Session, pod: &Pod, container: &str, follow: bool) -> Result<(), CliError> {
    let (namespace, pod, container) = (pod.namespace().to_owned(), pod.name().to_owned(), container.to_owned());
    copy(session, LogsRequest { namespace, pod, container, follow, ..Default::default() }, None, &Sink::Stdout).await
}

/// Sends a log to a channel instead of printing it.
pub(super) async fn send(session: &Session, request: LogsRequest, to: mpsc::Sender<Vec<u8>>) -> Result<(), CliError> {
    copy(session, request, None, &Sink::Channel(to)).await
}

#[derive(Clone)]
enum Sink {
    Stdout,
    /// Other logs are printed too, so a last line that has no newline gets one.
    SharedStdout,
    Channel(mpsc::Sender<Vec<u8>>),
}

impl Sink {
    async fn write(&self, data: Vec<u8>) -> Result<(), CliError> {
        match self {
            Self::Stdout | Self::SharedStdout => output::write(&data),
            Self::Channel(sender) => sender.send(data).await.map_err(CliError::local),
        }
    }
}

/// A followed log continues through another member when the one in between dies.
async fn copy(session: &Session, request: LogsRequest, tag: Option<String>, sink: &Sink) -> Result<(), CliError> {
    let mut printer = Printer {
        // Followed, each line's time is asked for, to find the place again.
        resume: request.follow.then(Resume::default),
        timestamps: request.timestamps,
        tag,
        mid_line: false,
    };
    let mut request = LogsRequest { timestamps: request.timestamps || request.follow, ..request };
    let mut heard = Instant::now();
    let mut member = 0;
    loop {
        let broken = match attempt(session, &request, &mut printer, sink, &mut heard, &mut member).await {
            Err(broken) if printer.goes_on_after(&broken) => broken,
            ended => return ended,
        };
        if heard.elapsed() > RESUME_WITHIN {
            return Err(broken);
        }
        if let Some(resume) = printer.resume.as_mut().filter(|r| r.begun()) {
            resume.again();
            (request.tail_lines, request.since_seconds) = (None, None);
        }
        session.conn()?.leave(member);
        tokio::time::sleep(RESUME_PAUSE).await;
    }
}

/// One stream, to its end. Sets `member` to the one that was asked last.
async fn attempt(
    session: &Session,
    request: &LogsRequest,
    printer: &mut Printer,
    sink: &Sink,
    heard: &mut Instant,
    member: &mut u64,
) -> Result<(), CliError> {
    let conn = session.conn()?;
    let open = |chan| {
        *member = conn.in_use();
        async { PodsClient::new(chan).logs(request.clone()).await }
    };
    let mut chunks = conn.call(open).await?.into_inner();
    *heard = Instant::now();
    loop {
        let chunk = chunks.message().await;
        // Silence of a container is no reason to give up: the time runs from the break.
        *heard = Instant::now();
        let Some(chunk) = chunk? else {
            if printer.mid_line && matches!(sink, Sink::SharedStdout) {
                sink.write(b"\n".to_vec()).await?;
            }
            return Ok(());
        };
        sink.write(printer.shown(&chunk.data)).await?;
    }
}

/// What of the lines that come is printed, and how.
struct Printer {
    resume: Option<Resume>,
    timestamps: bool,
    tag: Option<String>,
    /// The last piece ended before its line did.
    mid_line: bool,
}

impl Printer {
    /// Whether it is followed, and will go on. That the node's agent does not answer is a break only after a first line:
    /// it is being restarted; before, it is told at once.
    fn goes_on_after(&self, broken: &CliError) -> bool {
        let CliError::Server(status) = broken else { return false };
        let Some(resume) = &self.resume else { return false };
        trellis_proto::status::retryable(status) || (resume.begun() && broken.is_unreachable())
    }

    fn shown(&mut self, data: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(data.len());
        let tag = self.tag.as_deref().unwrap_or_default().as_bytes();
        for piece in data.split_inclusive(|b| *b == b'\n') {
            let part = match &mut self.resume {
                None => Some(Part { bytes: piece.to_vec(), begins: !self.mid_line }),
                Some(resume) => resume.take(piece),
            };
            self.mid_line = !piece.ends_with(b"\n");
            let Some(Part { bytes, begins }) = part else { continue };
            if begins {
                shown.extend_from_slice(tag);
            }
            let untimed = self.resume.is_some() && begins && !self.timestamps;
            shown.extend_from_slice(if untimed { resume::text(&bytes) } else { &bytes });
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn a_selector_asks_for_the_last_lines_and_a_second_word_names_the_container() {
        let pod = crate::object::typed(
            &json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "b"}, {"name": "c"}]}}),
        )
        .unwrap();
        for (typed, tail, container) in [
            ("a", None, "b"),
            ("a c", None, "c"),
            ("a -c c --tail=3", Some(3), "c"),
            ("a --tail=0", Some(0), "b"),
            ("a --tail -1", None, "b"),
            ("-l x=y", Some(10), "b"),
            ("-l x=y --tail=-1", None, "b"),
        ] {
            let args = P::parse_from(["x"].into_iter().chain(typed.split(' '))).a;
            let names = containers(&pod, &args).unwrap_or_default();
            assert_eq!((request(&pod, "b", &args).0.tail_lines, names), (tail, vec![container.to_owned()]), "{typed}");
        }
    }

    #[test]
    fn no_time_at_all_is_no_limit() {
        for (typed, want) in [("a", None), ("a --since=0s", None), ("a --since=5m", Some(300))] {
            let args = P::parse_from(["x"].into_iter().chain(typed.split(' '))).a;
            assert_eq!(request(&Pod::default(), "b", &args).0.since_seconds, want, "{typed}");
        }
    }

    #[test]
    fn a_resumed_log_shows_each_line_once_as_it_was_asked_for() {
        let mut printer =
            Printer { resume: Some(Resume::default()), timestamps: false, tag: Some("[p] ".into()), mid_line: false };
        let (one, two) = ("2026-01-01T00:00:01Z one\n", "2026-01-01T00:00:02Z two\n");
        assert_eq!(printer.shown(one.as_bytes()), b"[p] one\n");
        printer.resume.as_mut().into_iter().for_each(Resume::again);
        assert_eq!(printer.shown(format!("{one}{two}").as_bytes()), b"[p] two\n");
        printer.timestamps = true;
        assert_eq!(printer.shown(b"2026-01-01T00:00:03Z three\n"), b"[p] 2026-01-01T00:00:03Z three\n");
    }
}
