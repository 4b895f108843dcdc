//! `cluster rotate`: takes the cluster through the steps of a key rotation, and moves the caller's context to a new CA.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::{Code, Status};
use trellis_proto::api::key_rotation_client::KeyRotationClient;
use trellis_proto::api::{
    AdvanceRotationRequest, GetRotationRequest, RotatedKey, RotationStatus, RotationStep, StartRotationRequest,
};
use trellis_proto::client::{ClusterContext, Connection};
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::{pki, status};

use super::admin::Current;
use crate::error::CliError;
use crate::global::Global;
use crate::{duration, output};

const POLL: Duration = Duration::from_millis(200);
/// Start waits a few seconds for daemons that have not reported yet.
const CALL_LIMIT: Duration = Duration::from_secs(20);
/// Most steps take less, and then nothing is printed about whom they wait for.
const REPORT_AFTER: Duration = Duration::from_secs(1);
const ADVISE_AFTER: Duration = Duration::from_secs(20);
/// Kubernetes' client libraries read their token file again at least this often.
const DEFAULT_GRACE_SECONDS: u64 = 60;
/// The most machines that a line names.
const MAX_NAMED: usize = 10;

/// Arguments of `cluster rotate`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The key to replace
    #[arg(value_enum)]
    key: Key,
    /// Do not wait for these nodes; they catch up when they return (gossip-key and token-key only)
    #[arg(long, value_delimiter = ',', value_name = "NODE")]
    skip: Vec<String>,
    /// How long old tokens stay valid after Pods got new ones (token-key only) [default: 1m]
    #[arg(long, value_parser = duration::seconds, value_name = "DURATION")]
    grace_period: Option<u64>,
    /// Stop waiting after this long, and leave the rotation to be resumed [default: no limit]
    #[arg(long, value_parser = duration::seconds, value_name = "DURATION")]
    timeout: Option<u64>,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    /// The CA, with every certificate and private key
    Ca,
    /// The key that encrypts gossip between nodes
    #[value(name = "gossip-key")]
    Gossip,
    /// The key that encrypts Secrets on the members' disks
    #[value(name = "encryption-key")]
    Encryption,
    /// The key that signs ServiceAccount tokens
    #[value(name = "token-key")]
    Token,
}

impl From<Key> for RotatedKey {
    fn from(key: Key) -> Self {
        match key {
            Key::Ca => Self::Ca,
            Key::Gossip => Self::GossipKey,
            Key::Encryption => Self::EncryptionKey,
            Key::Token => Self::TokenKey,
        }
    }
}

fn name(key: RotatedKey) -> &'static str {
    match key {
        RotatedKey::Ca => "ca",
        RotatedKey::GossipKey => "gossip-key",
        RotatedKey::EncryptionKey => "encryption-key",
        RotatedKey::TokenKey => "token-key",
        RotatedKey::Unspecified => "unknown",
    }
}

fn describe_step(status: &RotationStatus) -> String {
    let count = if status.key() == RotatedKey::EncryptionKey { 4 } else { 3 };
    let (number, what) = match (status.step(), status.key()) {
        (RotationStep::Switch, RotatedKey::Ca) => (2, "reissuing certificates"),
        (RotationStep::Switch, RotatedKey::TokenKey) => (2, "replacing the Pods' tokens"),
        (RotationStep::Switch, _) => (2, "switching to the new key"),
        (RotationStep::Reencrypt, _) => (3, "encrypting Secrets with the new key"),
        (RotationStep::Retire, _) => (count, "retiring the old key"),
        (RotationStep::Distribute | RotationStep::Unspecified, _) => (1, "distributing the new key"),
    };
    format!("step {number} of {count}: {what}")
}

fn describe_waits(status: &RotationStatus) -> String {
    let named = status.waiting_for.iter().take(MAX_NAMED).map(|wait| match wait.problem.as_str() {
        "" => wait.what.clone(),
        problem => format!("{} [{problem}]", wait.what),
    });
    let others = status.waiting_for.len().checked_sub(MAX_NAMED).filter(|others| *others > 0);
    named.chain(others.map(|others| format!("{others} more"))).collect::<Vec<_>>().join(", ")
}

/// Starts or resumes a rotation, and returns when it is finished.
pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    if args.grace_period.is_some() && args.key != Key::Token {
        return Err(CliError::Usage("--grace-period applies only to token-key".into()));
    }
    let current = Current::load(global)?;
    let mut rotation = Rotation { conn: current.connect()?, current, progress: Progress::default() };
    let key = name(args.key.into());
    let finished = match args.timeout.filter(|seconds| *seconds > 0) {
        Some(seconds) => tokio::time::timeout(Duration::from_secs(seconds), rotation.run(args)).await.ok(),
        None => Some(rotation.run(args).await),
    };
    let resume = format!("The cluster keeps working; run `trellis cluster rotate {key}` again to resume");
    match finished {
        Some(Ok(())) => {}
        Some(Err(error)) => {
            if rotation.progress.generation.is_some() {
                eprintln!("The rotation is not finished. {resume}.");
            }
            return Err(error);
        }
        None => {
            let waiting = Some(rotation.progress.waiting.as_str()).filter(|text| !text.is_empty());
            let waiting = waiting.map(|text| format!(" waiting for {text}")).unwrap_or_default();
            return Err(CliError::Local(format!("timed out{waiting}. {resume}")));
        }
    }
    output::print(&format!("{key} rotated\n"))?;
    match args.key {
        Key::Ca => eprintln!(
            "Context {:?} has a new certificate. All other contexts, kubeconfigs and join tokens are invalid now: use \
             `trellis cluster admin create`, `trellis auth create-user` and `trellis config kubeconfig`.",
            rotation.current.name
        ),
        Key::Token => eprintln!("Tokens that are used outside Pods are invalid now; create them again."),
        Key::Gossip | Key::Encryption => {}
    }
    eprintln!("Earlier backups contain the old key. Take a new one with `trellis cluster backup`.");
    Ok(())
}

struct Rotation {
    current: Current,
    conn: Connection,
    progress: Progress,
}

impl Rotation {
    async fn run(&mut self, args: &Args) -> Result<(), CliError> {
        let key = RotatedKey::from(args.key);
        let mut grace = args.grace_period.unwrap_or(DEFAULT_GRACE_SECONDS);
        let mut status = self.start(key, &args.skip).await?;
        while status.key() == key {
            self.progress.show(&status);
            let in_grace = (key, status.step()) == (RotatedKey::TokenKey, RotationStep::Switch) && grace > 0;
            if in_grace && status.waiting_for.is_empty() {
                eprintln!("  waiting {grace} s for applications to read their new tokens");
                tokio::time::sleep(Duration::from_secs(std::mem::take(&mut grace))).await;
                continue;
            }
            if !status.waiting_for.is_empty() {
                tokio::time::sleep(POLL).await;
            }
            match self.step(&status, in_grace).await {
                Ok(next) => status = next,
                Err(CliError::Server(error)) if status::retryable(&error) || error.code() == Code::DeadlineExceeded => {
                    self.progress.wait_for(format!("the control plane [{}]", error.message()));
                    tokio::time::sleep(POLL).await;
                }
                Err(error) => return Err(error),
            }
        }
        if key == RotatedKey::Ca { self.adopt_cas(&status).await } else { Ok(()) }
    }

    async fn start(&self, key: RotatedKey, skip: &[String]) -> Result<RotationStatus, CliError> {
        let call = self.conn.call_within(stretched(CALL_LIMIT), |channel| {
            let request = StartRotationRequest { key: key.into(), skip_nodes: skip.to_vec() };
            async move { KeyRotationClient::new(channel).start(request).await }
        });
        Ok(call.await?.into_inner())
    }

    /// Does the caller's part of the current step. Then asks for the next one, or with `hold` only for the status.
    async fn step(&mut self, status: &RotationStatus, hold: bool) -> Result<RotationStatus, CliError> {
        if status.key() == RotatedKey::Ca {
            self.adopt_cas(status).await?;
        }
        let generation = status.generation;
        let call = self.conn.call_within(stretched(CALL_LIMIT), |channel| async move {
            let mut client = KeyRotationClient::new(channel);
            if hold {
                client.get(GetRotationRequest { stale: false }).await
            } else {
                client.advance(AdvanceRotationRequest { generation }).await
            }
        });
        Ok(call.await?.into_inner())
    }

    /// Makes the context trust the cluster's CAs, with a certificate from the one that signs.
    async fn adopt_cas(&mut self, status: &RotationStatus) -> Result<(), CliError> {
        let (bundle, context) = (&status.ca_bundle, &self.current.context);
        let is_current =
            |certificate: &str| pki::first_der(certificate).is_some_and(|der| pki::is_issued_by(bundle, &der));
        if context.ca == *bundle && is_current(&context.certificate) {
            return Ok(());
        }
        let mut new = context.clone();
        if !is_current(&new.certificate) {
            let der = pki::first_der(&new.certificate).unwrap_or_default();
            new = self.current.issue(Identity::from_der(&der).map_err(CliError::local)?.name()).await?;
            if !is_current(&new.certificate) {
                return Err(Status::unavailable("the member has not switched to the new CA yet").into());
            }
        }
        self.current.replace(ClusterContext { ca: bundle.clone(), ..new })?;
        self.conn = self.current.connect()?;
        Ok(())
    }
}

/// Prints each step, and what it waits for whenever that changes.
#[derive(Default)]
struct Progress {
    generation: Option<u64>,
    since: Option<Instant>,
    waiting: String,
    printed: String,
    advised: bool,
}

impl Progress {
    fn show(&mut self, status: &RotationStatus) {
        if self.generation != Some(status.generation) {
            eprintln!("Rotating {}, {}", name(status.key()), describe_step(status));
            *self = Self { generation: Some(status.generation), since: Some(Instant::now()), ..Self::default() };
        }
        self.wait_for(describe_waits(status));
        let is_stuck = self.since.is_some_and(|since| since.elapsed() >= ADVISE_AFTER);
        if is_stuck && status.step() != RotationStep::Reencrypt && !self.waiting.is_empty() && !self.advised {
            self.advised = true;
            let skip = matches!(status.key(), RotatedKey::GossipKey | RotatedKey::TokenKey);
            eprintln!(
                "  If machines are down, start or remove them (`trellis delete node`, `trellis cluster remove`){}. \
                 It is safe to interrupt this command and run it again later.",
                if skip { ", or name them with --skip" } else { "" }
            );
        }
    }

    fn wait_for(&mut self, what: String) {
        let is_slow = self.since.is_some_and(|since| since.elapsed() >= REPORT_AFTER);
        if is_slow && !what.is_empty() && what != self.printed {
            eprintln!("  waiting for {what}");
            self.printed.clone_from(&what);
        }
        self.waiting = what;
    }
}

/// The rotations in `cluster status`. Empty if the member cannot tell.
pub(crate) struct Summary(RotationStatus);

impl Summary {
    pub(crate) async fn get(conn: &Connection) -> Self {
        let call =
            conn.call(|c| async move { KeyRotationClient::new(c).get(GetRotationRequest { stale: true }).await });
        Self(call.await.map(tonic::Response::into_inner).unwrap_or_default())
    }

    fn finished(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.0.finished.iter().map(|finished| {
            let time = Timestamp::from_second(i64::try_from(finished.unix_seconds).unwrap_or_default());
            (name(finished.key()), time.unwrap_or_default().to_string())
        })
    }

    fn in_progress(&self) -> Option<&RotationStatus> {
        Some(&self.0).filter(|status| status.key() != RotatedKey::Unspecified)
    }

    pub(crate) fn to_json(&self) -> Value {
        let in_progress = self.in_progress().map(|status| {
            let step = status.step().as_str_name().trim_start_matches("ROTATION_STEP_").to_ascii_lowercase();
            let waits = status.waiting_for.iter().map(|wait| json!({"what": wait.what, "problem": wait.problem}));
            json!({"key": name(status.key()), "step": step, "waitingFor": waits.collect::<Vec<_>>()})
        });
        let finished = self.finished().map(|(key, time)| (key.to_owned(), Value::from(time)));
        json!({"inProgress": in_progress, "lastFinished": finished.collect::<serde_json::Map<_, _>>()})
    }

    /// No line for a cluster that has never rotated a key.
    pub(crate) fn to_lines(&self) -> String {
        let mut text = String::new();
        let finished: Vec<String> = self.finished().map(|(key, time)| format!("{key} {time}")).collect();
        if !finished.is_empty() {
            text += &format!("Rotated:   {}\n", finished.join(", "));
        }
        if let Some(status) = self.in_progress() {
            let key = name(status.key());
            let waiting = if status.waiting_for.is_empty() { "" } else { ", waiting for " };
            text += &format!("Rotating:  {key}, {}{waiting}{}\n", describe_step(status), describe_waits(status));
            text += &format!("           It advances only while `trellis cluster rotate {key}` runs.\n");
        }
        text
    }
}
