//! `attach`: connects to a running container's main process.

use std::io::{self, IsTerminal};

use trellis_client::k8s_openapi::api::core::v1::Pod;
use trellis_proto::api::ExecStart;

use super::{container, exec, pod_of};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Session;
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis attach web-1                 # show its output from now on
  trellis attach -it shell -c shell    # needs stdin: true and tty: true in the container";

/// Arguments of `attach`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// POD or TYPE/NAME
    #[arg(value_name = "POD|TYPE/NAME")]
    target: String,
    /// Container name [default: the Pod's default container]
    #[arg(short, long)]
    container: Option<String>,
    /// Pass stdin to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Use the container's terminal; needs -i
    #[arg(short = 't', long)]
    tty: bool,
    /// Print only the container's output
    #[arg(short, long)]
    quiet: bool,
}

/// Attaches until the container exits.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (kind, name) = target::one(&session, &args.target, Kind::POD).await?;
    let pod = pod_of(&session, kind, &name).await?;
    let container = container::meant(&pod, args.container.as_deref())?;
    let start = start(&pod, container, args.stdin, args.tty);
    if start.tty && !args.quiet {
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
    exec::exit_with(exec::interact(&session, start).await?)
}

/// The first message of an attach. It uses a terminal only if both the container and this program have one.
pub(crate) fn start(pod: &Pod, container: String, stdin: bool, tty: bool) -> ExecStart {
    let has_tty = container::all(pod).any(|one| one.name == container && one.tty == Some(true));
    if tty && !has_tty {
        eprintln!("Unable to use a TTY - container {container} did not allocate one");
    }
    let tty = has_tty && exec::gets_terminal((stdin, true), io::stdin().is_terminal());
    ExecStart { container, stdin, tty, ..exec::start_in(pod) }
}
