//! CPU, memory and disk I/O pressure on a node or in a Pod.
//!
//! The nodes of a namespace lab share this machine, so there a fault gets at most half of its processors and half of
//! its available memory.

use std::{thread, time::Duration};

use procfs::{Current as _, Meminfo};

use super::{
    Context, Injector, Observation, shares_kernel,
    site::{Hold, Site},
};
use crate::{
    Error, Result,
    backend::ChaosTarget,
    helper::{self, Request, load::Usage},
    plan::Targets,
    record::{FaultRecord, Lapse},
    scenario::{Fault, Load},
};

/// More than the rounding of the kernel's accounting.
const MIN_CPU_TIME: Duration = Duration::from_millis(30);

pub(super) struct Pressure {
    load: Load,
    /// The number of its targets, which is known before they are selected.
    copies: usize,
    duty: f64,
    sites: Vec<Site>,
}

impl Pressure {
    pub fn new(fault: &Fault, load: Load, targets: &Targets) -> Self {
        let on_nodes = targets.nodes().into_iter().map(Site::of_node);
        let sites = on_nodes.chain(targets.pods.iter().map(Site::of_pod)).collect();
        let copies = fault.groups.iter().flatten().count() + fault.pods.len();
        Self { load, copies, duty: 1.0, sites }
    }

    fn hold(&self) -> Hold {
        Hold::Load { load: self.load, duty: self.duty }
    }

    fn require_host_memory(&self) -> Result<()> {
        let Load::Memory { bytes } = self.load else { return Ok(()) };
        let memory = Meminfo::current().map_err(|error| Error::format("this machine's memory", error))?;
        let available = memory.mem_available.unwrap_or(0);
        let (wanted, limit) = (bytes * self.copies as u64, available / 2);
        if wanted <= limit {
            return Ok(());
        }
        let how = format!("the limit in a namespace lab is half of what is available, now {} MiB", limit >> 20);
        Err(Error::lacking(format!("the fault would take {} MiB of this machine's memory", wanted >> 20), how))
    }
}

/// The share of the time that each of `threads` may compute, so that together they use at most half of `processors`.
fn duty(threads: usize, processors: usize) -> f64 {
    (processors as f64 / 2.0 / threads as f64).min(1.0)
}

/// `usage` is `None` if the worker has exited.
fn observe_usage(load: Load, name: &str, usage: Option<Usage>) -> Observation {
    let (seen, text) = match (load, usage) {
        (Load::Memory { .. }, None) => (true, "was killed while it allocated memory".to_owned()),
        (_, None) => (false, "has exited".to_owned()),
        (Load::Cpu { .. }, Some(Usage { cpu, .. })) => (cpu >= MIN_CPU_TIME, format!("has used {cpu:?} of CPU time")),
        (Load::Memory { bytes }, Some(Usage { memory_bytes, .. })) => {
            (memory_bytes >= bytes, format!("holds {} MiB", memory_bytes >> 20))
        }
        (Load::Io { .. }, Some(Usage { written_bytes, .. })) => {
            (written_bytes >= 1 << 20, format!("has written {} MiB", written_bytes >> 20))
        }
    };
    Observation::seen_if(seen, format!("the worker in the cgroup of {name} {text}"))
}

impl Injector for Pressure {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if shares_kernel(lab, &lab.topology().nodes[0].name)? { self.require_host_memory() } else { Ok(()) }
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.sites.iter_mut().try_for_each(|site| site.helper(cx).map(drop))?;
        if let Some(site) = self.sites.first()
            && shares_kernel(cx.lab, &site.node)?
        {
            self.require_host_memory()?;
            if let Load::Cpu { workers } = self.load {
                self.duty =
                    duty(workers as usize * self.copies, thread::available_parallelism().map_or(1, usize::from));
            }
        }
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = match self.load {
            Load::Cpu { .. } => format!("CPU pressure on {targets}"),
            Load::Memory { bytes } => format!("{} MiB of memory pressure on {targets}", bytes >> 20),
            Load::Io { .. } => format!("disk I/O pressure on {targets}"),
        };
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let hold = self.hold();
        self.sites.iter_mut().try_for_each(|site| site.apply(cx, hold))
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        let hold = self.hold();
        self.sites.iter_mut().filter_map(|site| site.maintain(cx, hold)).collect()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&mut self.sites, |site| {
            cx.observe_on(&site.node.clone(), || {
                let usage = site.helper(cx)?.call(&Request::MeasureLoad)?;
                Ok(observe_usage(self.load, &site.name, usage))
            })
        })
    }

    fn undo(&mut self, _: &Context<'_>) -> Result<()> {
        self.sites.iter_mut().for_each(Site::release);
        Ok(())
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.sites, |site| {
            cx.observe_on(&site.node, || {
                let exists: bool = helper::ask(cx.lab, &site.node, &Request::HasLoad(site.spec(self.load, self.duty)))?;
                let state = if exists { "still exists" } else { "is gone, with its processes" };
                Ok(Observation::seen_if(!exists, format!("the worker's cgroup in {} {state}", site.name)))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_pressure_leaves_half_of_the_host() {
        assert_eq!([duty(1, 1), duty(2, 2), duty(64, 8), duty(2, 16)], [0.5, 0.5, 0.0625, 1.0]);
    }

    #[test]
    fn an_idle_worker_proves_nothing() {
        for load in [Load::Cpu { workers: 1 }, Load::Memory { bytes: 64 << 20 }, Load::Io { workers: 1 }] {
            let idle = Usage { cpu: Duration::ZERO, memory_bytes: 2 << 20, written_bytes: 0 };
            assert!(matches!(observe_usage(load, "n1", Some(idle)), Observation::NotYet(_)), "{load:?}");
        }
    }
}
