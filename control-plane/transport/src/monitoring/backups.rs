//! The results of scheduled backups. They are replicated, so every member reports the same values.

use trellis_apiserver::settings;
use trellis_proto::monitoring::Metrics;
use trellis_storage::backup::schedule::{Active, Record};
use trellis_store::Store;

pub(super) fn collect(store: &Store, metrics: &mut Metrics) {
    let scheduled = Active::of(&settings::read(store)).is_some();
    let record = Record::read(store);
    let (last_success, failure) = (record.last_success.unwrap_or_default(), record.failure);
    metrics.gauge("trellis_backup_scheduled", "Whether scheduled backups are on", scheduled);
    metrics.gauge("trellis_backup_failed", "Whether the last scheduled backup failed", scheduled && failure.is_some());
    metrics.gauge(
        "trellis_backup_last_success_timestamp_seconds",
        "When the last successful scheduled backup started; 0 if there was none",
        last_success.started,
    );
    metrics.gauge("trellis_backup_last_success_bytes", "The size of that backup", last_success.bytes);
}
