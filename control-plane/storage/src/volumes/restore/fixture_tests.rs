//! The record of a restore that release 0.4.0 had begun (see `tests/fixtures/README.md`).

use trellis_proto::api::restore_status::Phase;

use super::record::{Delay, Record, State};

#[test]
fn a_released_restore_goes_on_from_its_phase() -> anyhow::Result<()> {
    let log = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fixtures/level-4/control-plane/raft/log/0000000000000002.log"
    );
    let log = std::fs::read(log)?;
    // The log has each version of the record as plain JSON.
    let start = br#"{"id":"dfb5065e50cb44bdaf5621a4284d681c""#;
    let last = log.windows(start.len()).rposition(|bytes| bytes == start).unwrap_or_default();
    let record: Record = serde::Deserialize::deserialize(&mut serde_json::Deserializer::from_slice(&log[last..]))?;

    assert_eq!((record.phase(), record.is_in_progress()), (Phase::Stopping, true));
    let volumes = record.volumes.values().map(|entry| (entry.claim.as_str(), entry.state, entry.delay));
    let expected = [("shop/moved", State::Staged, Some(Delay::Failing)), ("shop/staged", State::Stopped, None)];
    assert_eq!(Vec::from_iter(volumes), expected);
    Ok(())
}
