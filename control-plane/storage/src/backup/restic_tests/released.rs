//! The CLI's tests restore this fixture. See `tests/fixtures/README.md`.

use jiff::{SignedDuration, Timestamp};
use trellis_backup::retention::Names;
use trellis_proto::api::backup_volume_end::State;
use trellis_test_support::{files, restic};

use super::PASSPHRASE;
use super::checker::{Checker, View};
use super::member::{Export, Member};

#[test]
fn long_test_released_backups_expire_once_their_volume_is_backed_up_again() {
    if restic::directories().is_empty() {
        eprintln!("SKIPPED: {}", restic::NOT_INSTALLED);
    }
    // Release 0.8.0 recorded only the claim.
    assert_backups_expire("level-8-restic", "data");
    assert_backups_expire("level-9-restic", "pvc-2aea21bd-f7ec-4685-a620-e70e18c3787c");
}

fn assert_backups_expire(fixture: &str, volume: &str) {
    for bin in restic::directories() {
        let repository = files::copy_of(&files::fixture(fixture));
        let location = repository.path().to_str().unwrap();
        let checker = Checker::new(&bin, location, &format!("\u{feff}{PASSPHRASE}"));
        let view = checker.look(&View::default());
        let [first, second, manual] = view.backups().collect::<Vec<_>>()[..] else { panic!("expected three backups") };

        let names = Names { prefix: format!("{}-", first.rsplit_once('-').unwrap().0) };
        let mut now: Timestamp = names.parse(second).unwrap().0;
        let member = Member::new(location, &bin, names);
        assert_eq!(member.complete_backups(), [first, second]);
        let mut back_up = |data: &[u8], state, keep| {
            now += SignedDuration::from_hours(1);
            let outcome =
                member.back_up(now, &[Export { name: volume.to_owned(), data: data.to_vec(), state }], keep, None);
            outcome.retention.unwrap();
            outcome.written.unwrap()
        };
        let without_volumes = back_up(b"", State::NotRequested, 1);
        assert_eq!(member.complete_backups(), [first, second, &without_volumes]);
        let newest = back_up(b"third note", State::Included, 1);
        let after = checker.look(&view);
        assert_eq!(after.backups().collect::<Vec<_>>(), [manual, &newest]);
        assert!(after.is_intact && after.snapshots.len() == 4);
    }
}
