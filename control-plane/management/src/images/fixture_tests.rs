//! The image catalog of release 0.5.0 (see `tests/fixtures/README.md`).

use super::catalog::{Assignment, Entry};

#[test]
fn a_released_private_image_is_copied_only_with_its_credentials() -> anyhow::Result<()> {
    let log = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fixtures/level-5/control-plane/raft/log/0000000000000002.log"
    );
    let log = std::fs::read(log)?;
    // The log has the entry as plain JSON.
    let start = memchr::memmem::rfind(&log, br#"{"name":"10.96.181.107:5000/private:1","id""#).unwrap_or_default();
    let entry: Entry = serde::Deserialize::deserialize(&mut serde_json::Deserializer::from_slice(&log[start..]))?;

    let grants = vec!["credential:b545b50efdf619087880386b50113c6877c98709464ca4b05a4e61786c102af2".to_owned()];
    let assignment = Assignment { namespaces: ["default".to_owned()].into(), ..Assignment::default() };
    assert_eq!(entry.for_node(&[], &assignment), None);
    assert_eq!(entry.for_node(&grants, &assignment).map(|image| image.grants), Some(grants));
    Ok(())
}
