//! Counts and times the work on Pods under the kubelet's names. The set of series is fixed, and each starts at zero, so
//! that a rate shows the first failure.

use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use trellis_proto::monitoring::Metrics;

type Label = (&'static str, &'static str);

/// A Pod's volumes are set up in one operation, which belongs to no single plugin.
const MOUNT: Label = ("operation_name", "volume_mount");
const SYNC: [Label; 1] = [("operation_type", "sync")];
/// They end at 10 s like the kubelet's. With more, a long hook would fire `KubeletPodStartUpLatencyHigh`.
const STEP_BUCKETS_SECONDS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0];

/// What a kubelet would ask of its container runtime.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    RunSandbox,
    RemoveSandbox,
    PullImage,
    StartContainer,
    StopContainer,
}

impl Operation {
    const ALL: [Self; 5] =
        [Self::RunSandbox, Self::RemoveSandbox, Self::PullImage, Self::StartContainer, Self::StopContainer];

    fn labels(self) -> [Label; 1] {
        let name = match self {
            Self::RunSandbox => "run_podsandbox",
            Self::RemoveSandbox => "remove_podsandbox",
            Self::PullImage => "pull_image",
            Self::StartContainer => "start_container",
            Self::StopContainer => "stop_container",
        };
        [("operation_type", name)]
    }
}

#[derive(Debug)]
pub(crate) struct PodMetrics {
    operations: Family<[Label; 1], Counter>,
    operation_errors: Family<[Label; 1], Counter>,
    operation_durations: Family<[Label; 1], Histogram>,
    mount_errors: Family<[Label; 1], Counter>,
    mount_durations: Family<[Label; 2], Histogram>,
    step_durations: Family<[Label; 1], Histogram>,
    start_durations: Histogram,
    user_namespaced: Counter,
    user_namespaced_errors: Counter,
}

/// From 5 ms to 12 minutes.
fn histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.005, 2.5, 14))
}

fn mount_labels(failed: bool) -> [Label; 2] {
    [MOUNT, ("status", if failed { "fail-unknown" } else { "success" })]
}

impl Default for PodMetrics {
    fn default() -> Self {
        let metrics = Self {
            operations: Family::default(),
            operation_errors: Family::default(),
            operation_durations: Family::new_with_constructor(histogram),
            mount_errors: Family::default(),
            mount_durations: Family::new_with_constructor(histogram),
            step_durations: Family::new_with_constructor(|| Histogram::new(STEP_BUCKETS_SECONDS)),
            start_durations: histogram(),
            user_namespaced: Counter::default(),
            user_namespaced_errors: Counter::default(),
        };
        for labels in Operation::ALL.map(Operation::labels) {
            drop(metrics.operations.get_or_create(&labels));
            drop(metrics.operation_errors.get_or_create(&labels));
            drop(metrics.operation_durations.get_or_create(&labels));
        }
        for labels in [false, true].map(mount_labels) {
            drop(metrics.mount_durations.get_or_create(&labels));
        }
        drop(metrics.mount_errors.get_or_create(&[MOUNT]));
        drop(metrics.step_durations.get_or_create(&SYNC));
        metrics
    }
}

impl PodMetrics {
    pub(crate) fn record_operation(&self, operation: Operation, began: Instant, failed: bool) {
        let labels = operation.labels();
        self.operations.get_or_create(&labels).inc();
        self.operation_errors.get_or_create(&labels).inc_by(failed.into());
        self.operation_durations.get_or_create(&labels).observe(began.elapsed().as_secs_f64());
    }

    pub(crate) fn record_user_namespaced(&self, operation: Operation, failed: bool) {
        if matches!(operation, Operation::RunSandbox) {
            self.user_namespaced.inc();
        }
        if failed && matches!(operation, Operation::RunSandbox | Operation::StartContainer) {
            self.user_namespaced_errors.inc();
        }
    }

    pub(crate) fn record_mount(&self, began: Instant, failed: bool) {
        self.mount_errors.get_or_create(&[MOUNT]).inc_by(failed.into());
        self.mount_durations.get_or_create(&mount_labels(failed)).observe(began.elapsed().as_secs_f64());
    }

    pub(crate) fn record_step(&self, duration: Duration) {
        self.step_durations.get_or_create(&SYNC).observe(duration.as_secs_f64());
    }

    pub(crate) fn record_pod_start(&self, duration: Duration) {
        self.start_durations.observe(duration.as_secs_f64());
    }

    pub fn collect(&self, metrics: &mut Metrics) {
        let help = "Operations on sandboxes, images and containers";
        metrics.add("kubelet_runtime_operations", help, self.operations.clone());
        metrics.add("kubelet_runtime_operations_errors", "Operations that failed", self.operation_errors.clone());
        let help = "The duration of an operation";
        metrics.add("kubelet_runtime_operations_duration_seconds", help, self.operation_durations.clone());
        metrics.add("storage_operation_errors", "Failures to set up a Pod's volumes", self.mount_errors.clone());
        let help = "The time to set up all volumes of a Pod";
        metrics.add("storage_operation_duration_seconds", help, self.mount_durations.clone());
        let help = "The duration of one step in starting or stopping a Pod";
        metrics.add("kubelet_pod_worker_duration_seconds", help, self.step_durations.clone());
        let help = "The time from a Pod's arrival on the node until it is Running";
        metrics.add("kubelet_pod_start_duration_seconds", help, self.start_durations.clone());
        let help = "Attempts to start a Pod with hostUsers: false";
        metrics.add("kubelet_started_user_namespaced_pods", help, self.user_namespaced.clone());
        let help = "Failures to start a sandbox or container of a Pod with hostUsers: false";
        metrics.add("kubelet_started_user_namespaced_pods_errors", help, self.user_namespaced_errors.clone());
    }
}
