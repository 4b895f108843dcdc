//! The members' round-trip times, which the reply to `Cluster.Status` carries in its metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::api::MemberRoundTrips;

/// The metadata key of an encoded [`MemberRoundTrips`].
pub(crate) const METADATA: &str = "trellis-round-trips-bin";

/// From the leader to each member, by member ID.
pub type RoundTrips = BTreeMap<u64, Duration>;

/// Adds them to a reply's metadata.
pub fn write(metadata: &mut MetadataMap, round_trips: &RoundTrips) {
    let micros = round_trips.iter().map(|(id, time)| (*id, time.as_micros() as u64)).collect();
    metadata.insert_bin(METADATA, MetadataValue::from_bytes(&MemberRoundTrips { micros }.encode_to_vec()));
}

/// Empty if the member did not send any, like one of release 0.8.0.
#[must_use]
pub fn read(metadata: &MetadataMap) -> RoundTrips {
    let bytes = metadata.get_bin(METADATA).and_then(|value| value.to_bytes().ok()).unwrap_or_default();
    let message = MemberRoundTrips::decode(bytes).unwrap_or_default();
    message.micros.into_iter().map(|(id, micros)| (id, Duration::from_micros(micros))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_are_read_as_written_and_may_be_absent() {
        let mut metadata = MetadataMap::new();
        assert_eq!(read(&metadata), RoundTrips::new());
        let round_trips = RoundTrips::from([(1, Duration::ZERO), (7, Duration::from_micros(1_000_250))]);
        write(&mut metadata, &round_trips);
        assert_eq!(read(&metadata), round_trips);
    }
}
