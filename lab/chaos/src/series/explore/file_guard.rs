//! Protects an application that the test did not deploy. A fault can make any container crash or fail its liveness
//! probe, which discards its own files.

use std::{
    collections::BTreeSet,
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Component, Path},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use trellis_model::{conditions, k8s_openapi::api::core::v1::Pod};

use crate::{
    Error, Result,
    backend::ChaosTarget,
    dependencies::Graph,
    helper::{Helper, Request},
    objects::{self, Metadata, Objects, Workload},
};

/// A Pod that became Ready later than this may have served before.
const MAX_STARTUP_SECONDS: i64 = 30;

pub(super) struct FileGuard<'a> {
    pod: &'a Pod,
    helper: Helper,
}

impl<'a> FileGuard<'a> {
    /// Fails if the Pod already has a file to lose.
    pub fn start(lab: &dyn ChaosTarget, pod: &'a Pod) -> Result<Self> {
        let mut helper = Helper::start(lab, objects::node_of(pod))?;
        let request = Request::WatchFiles { pod_uid: pod.uid().to_owned(), since: end_of_startup(pod) };
        let Some(file) = helper.call::<Option<String>>(&request)? else { return Ok(Self { pod, helper }) };
        let how = "move the file to a volume, or pass --destructive";
        Err(Error::lacking(format!("Pod {} would lose {file:?} if the fault made it restart", pod.name()), how))
    }

    /// Saves the files of the containers that have exited, and fails if there were any.
    /// They go beside the report, which users share and the next run replaces.
    pub fn finish(mut self, report: &Path) -> Result<()> {
        let (name, request) = (self.pod.name(), Request::ReadLostFile { pod_uid: self.pod.uid().to_owned() });
        let (directory, mut result) = (report.with_file_name("chaos-saved-files").join(name), Ok(()));
        while let Some((path, chunk)) = self.helper.call::<Option<(String, String)>>(&request)? {
            append(&directory, path.as_ref(), &chunk).map_err(Error::io(format!("save {path:?} of Pod {name}")))?;
            let why = format!("a container exited with new files, which are saved in {}", directory.display());
            result = Err(Error::Format { what: format!("Pod {name}"), why });
        }
        result
    }
}

/// For a search whose schedules cut the power of any node. Fails if a Pod of these workloads has a file to lose.
pub(super) fn refuse_losses(lab: &dyn ChaosTarget, all: &Objects, protected: &BTreeSet<Workload>) -> Result<()> {
    let is_in_reach = |pod: &&Pod| lab.topology().node(objects::node_of(pod)).is_ok();
    let of_users = Graph(all.clone()).user_workloads();
    let mut pods =
        protected.intersection(&of_users).flat_map(|workload| objects::ready_pods(all, workload)).filter(is_in_reach);
    pods.try_for_each(|pod| FileGuard::start(lab, pod).map(drop))
}

fn append(directory: &Path, relative: &Path, chunk: &str) -> io::Result<()> {
    let mut path = directory.to_owned();
    path.extend(relative.components().filter(|part| matches!(part, Component::Normal(_))));
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(directory))?;
    let bytes = BASE64_STANDARD.decode(chunk).map_err(io::Error::other)?;
    File::options().create(true).append(true).open(path)?.write_all(&bytes)
}

/// In Unix time. What a container wrote before, it writes again after a restart.
fn end_of_startup(pod: &Pod) -> i64 {
    let status = objects::pod_status(pod);
    let running = objects::items(&status.container_statuses).filter_map(|one| one.state.as_ref()?.running.as_ref());
    let start = running.filter_map(|one| Some(one.started_at.as_ref()?.0.as_second())).min().unwrap_or(0);
    let ready = conditions::find(status.conditions.as_ref(), "Ready").and_then(|one| one.last_transition_time.as_ref());
    ready.map(|at| at.0.as_second()).filter(|at| at - start <= MAX_STARTUP_SECONDS).unwrap_or(start)
}
