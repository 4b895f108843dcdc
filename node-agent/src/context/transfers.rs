//! Gives volume transfers access to the node's Pods.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use trellis_pod_machine::event::{Event, Note};
use trellis_volume::csi::Csi;
use trellis_volume::transfer::{self, Agent, LocalPod};

use crate::context::Context;
use crate::pressure::Signal;
use crate::state::persist::PodDir;
use crate::state::registry::PodView;

pub(crate) fn context(ctx: &Arc<Context>) -> Arc<transfer::Context> {
    Arc::new(transfer::Context {
        conn: ctx.conn.clone(),
        node_name: ctx.node_name.clone(),
        data_dir: ctx.data_dir.clone(),
        run_dir: ctx.run_dir.clone(),
        cgroup_root: ctx.cgroup_root.clone(),
        gate: Arc::clone(&ctx.registry.transfers),
        agent: ctx.clone(),
    })
}

fn local_pod(view: Arc<PodView>) -> LocalPod {
    let has_containers = view.containers.iter().any(|container| container.running || container.starting);
    LocalPod { pod: Arc::clone(&view.pod), is_active: view.attached || has_containers }
}

impl Agent for Context {
    fn pod(&self, uid: &str) -> Option<LocalPod> {
        self.registry.get(uid).map(local_pod)
    }

    fn pods(&self) -> Vec<LocalPod> {
        self.registry.all().into_iter().map(local_pod).collect()
    }

    fn volumes_dir(&self, uid: &str) -> PathBuf {
        PodDir::new(&self.data_dir, uid).volumes()
    }

    fn csi(&self) -> Option<Arc<Csi>> {
        Some(Arc::clone(&self.csi))
    }

    fn suspend(&self, uid: &str) {
        self.registry.try_send(uid, Event::Suspend);
    }

    fn volumes_released(&self, uid: &str) {
        self.registry.try_send(uid, Event::VolumesReleased);
    }

    fn sync_state(&self, uid: &str) -> io::Result<()> {
        PodDir::new(&self.data_dir, uid).sync_state().map_err(io::Error::other)
    }

    fn record_event(&self, pod: &Pod, note: Note) {
        self.recorder.note(pod, note);
    }

    fn record_node_event(&self, note: Note) {
        self.recorder.data_loss(note);
    }

    fn reserved_bytes(&self, capacity: u64) -> u64 {
        self.pressure.threshold(Signal::DiskBytes, capacity)
    }

    fn reserved_inodes(&self, capacity: u64) -> u64 {
        self.pressure.threshold(Signal::DiskInodes, capacity)
    }
}
