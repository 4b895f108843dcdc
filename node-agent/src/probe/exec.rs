//! The command of a probe or lifecycle hook.

use std::time::{Duration, Instant};

use trellis_proto::evidence::ProbeResult;

use super::run::{Failure, Verdict};
use crate::runtime::exec::{self, Outcome};
use crate::runtime::shim::Shim;

/// Runs one attempt. The outer `Err` is a command that could not be started, which says nothing about the container.
pub(super) async fn run(shim: &Shim, id: &str, argv: &[String], timeout: Duration) -> Result<Verdict, String> {
    let began = Instant::now();
    let timed_out = || {
        let message = format!("command timed out: {:?} timed out after {}s", argv.join(" "), timeout.as_secs());
        Failure::new(ProbeResult::TimedOut, message)
    };
    match exec::run(shim, id, argv.to_vec(), timeout).await {
        Ok(Outcome::Exited(0, _)) => Ok(Ok(None)),
        Ok(Outcome::Exited(code, output)) if is_start_failure(argv, code, &output) => Err(output.trim_end().to_owned()),
        Ok(Outcome::Exited(code, output)) => Ok(Err(Failure { result: ProbeResult::ExitCode, code, message: output })),
        Ok(Outcome::TimedOut) => Ok(Err(timed_out())),
        // If even the start hangs, for lack of memory or on a stalled disk, so does the container.
        Err(_) if began.elapsed() >= timeout => Ok(Err(timed_out())),
        Err(error) => Err(error.to_string()),
    }
}

/// The shims of all releases report a program that they cannot execute as a shell would: by the exit code and one line
/// of output. Only that line tells it from a script that fails with the same code.
fn is_start_failure(argv: &[String], code: i32, output: &str) -> bool {
    let program = argv.first().map_or("", String::as_str);
    matches!(code, 126 | 127) && output.starts_with(&format!("exec: {program:?}: "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_shim_protocol::{ErrorCode, Exit, Moment, Reply, Request};

    use super::*;
    use crate::runtime::fake_shim::{hello, serve};

    #[tokio::test]
    async fn a_failure_of_the_shim_is_not_the_containers() {
        let dir = tempfile::tempdir().unwrap();
        serve(dir.path(), |request| match request {
            Request::Hello { .. } => hello(),
            Request::Exec(exec) if exec.argv == ["sick"] => Reply::ExecStarted { exec_id: 1 },
            Request::WaitExec { .. } => {
                Reply::Exited(Exit { code: 127, signal: None, oom_killed: false, at: Moment::default() })
            }
            _ => Reply::Error { code: ErrorCode::Failed, message: "cannot fork".into() },
        });
        let shim = Shim::at(dir.path());
        let attempt =
            async |program: &str, secs| run(&shim, "a", &[program.to_owned()], Duration::from_secs(secs)).await;
        let sick = attempt("sick", 20).await.unwrap().unwrap_err();
        assert_eq!((sick.result, sick.code), (ProbeResult::ExitCode, 127));
        assert_eq!(attempt("any", 20).await, Err("cannot fork".into()));
        let late = attempt("any", 0).await.unwrap().unwrap_err();
        assert_eq!(late.message, "command timed out: \"any\" timed out after 0s");
    }
}
