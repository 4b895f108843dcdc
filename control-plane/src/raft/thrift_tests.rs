#![allow(clippy::unwrap_used, missing_docs)]
use futures::FutureExt;
use proptest::prelude::*;

use super::*;
use crate::raft::notices::tests::request;

/// Longer than any test: who rests, rests.
const LONG: Duration = Duration::from_secs(3600);
/// A request under load, to a follower that is in step.
const NEXT: Sent = Sent { entries: LOAD_ENTRIES, end: 200, committed: 100 };

/// Member 0 leads members 1, 2, …, who have so much each; those before `voters` vote. And the time, a rest later.
fn followers(voters: u64, matched: &[u64]) -> (Followers, Instant) {
    let begin = Instant::now();
    let mut followers = Followers { voters: vec![(0..voters).collect()], ..Followers::new(REST) };
    for (member, matched) in (1..).zip(matched) {
        assert_eq!(followers.add(member, begin), member);
        followers.answered(member, *matched);
    }
    (followers, begin + REST)
}

#[test]
fn those_rest_whom_the_majority_does_without() {
    let cases: [(&str, u64, &[u64], &[u64]); 8] = [
        ("one of three", 3, &[100, 100], &[1]),
        ("the slower one", 3, &[100, 99], &[2]),
        ("one of three is dead", 3, &[100], &[]),
        ("two of five", 5, &[100; 4], &[1, 2]),
        ("one of five is dead", 5, &[100; 3], &[1]),
        ("two of five hang", 5, &[100, 100, 7, 7], &[3, 4]),
        ("one of four", 4, &[100; 3], &[1]),
        ("a learner stands in for nobody", 2, &[100, 100], &[2]),
    ];
    for (what, voters, matched, expected) in cases {
        let (mut followers, now) = followers(voters, matched);
        let resting: Vec<_> =
            (1..=matched.len() as u64).filter(|id| followers.sent(*id, NEXT, now).is_some()).collect();
        assert_eq!(resting, expected, "{what}");
    }
}

#[test]
fn nobody_rests_without_load_while_catching_up_or_while_members_change() {
    let rests = |sent, later, sets| {
        let (mut followers, now) = followers(3, &[0, 100]);
        followers.voters = vec![followers.voters[0].clone(); sets];
        followers.sent(1, sent, now + later).is_some()
    };
    assert!(rests(NEXT, Duration::ZERO, 1), "the control");
    assert!(!rests(Sent { entries: LOAD_ENTRIES - 1, ..NEXT }, Duration::ZERO, 1));
    assert!(!rests(NEXT, REST, 1), "as many in twice the time");
    assert!(!rests(Sent { end: 99, ..NEXT }, Duration::ZERO, 1));
    assert!(!rests(NEXT, Duration::ZERO, 2));
    assert!(!rests(NEXT, Duration::ZERO, 0));
}

#[test]
fn who_rests_takes_the_place_of_one_that_hangs() {
    let (mut followers, now) = followers(3, &[100, 100]);
    assert_eq!(followers.sent(1, NEXT, now), Some(now + REST));
    assert!(followers.answered(1, 200));
    followers.woke(1);
    let further = Sent { end: 300, committed: 200, ..NEXT };
    assert_eq!(followers.sent(1, further, now + REST), None);
}

#[test]
fn a_slow_follower_does_not_set_the_pace_while_a_fast_one_rests() {
    let (mut followers, now) = followers(5, &[100; 4]);
    let resting: Vec<_> = (1..=4).filter(|id| followers.sent(*id, NEXT, now).is_some()).collect();
    assert_eq!(resting, [1, 2]);
    assert!(!followers.answered(3, 200));
    assert!(followers.answered(1, 200), "4 has not answered yet");
    followers.woke(1);
    assert!(!followers.answered(2, 200), "the majority is there without it");
}

proptest! {
    #[test]
    fn a_majority_is_always_awake(voters in 2..=5_u64, steps in prop::collection::vec((0..3, 1..=5_u64, 0..3_u64), 0..80)) {
        let (mut followers, now) = followers(voters, &[0; 5]);
        for (step, id, position) in steps {
            match step {
                0 => _ = followers.sent(id, Sent { committed: position, ..NEXT }, now),
                1 => _ = followers.answered(id, position),
                _ => followers.woke(id),
            }
            let resting = followers.all.values().filter(|f| f.resting && f.member < voters).count() as u64;
            prop_assert!(voters - resting > voters / 2);
        }
    }
}

/// Requests without end to one of two followers, which has just begun a rest.
fn resting(rest: Duration, wanted: &Wanted) -> (impl Stream<Item = Append> + Unpin + use<>, [Arc<Seat>; 2]) {
    let thrift = Thrift::new(rest);
    let seats = [thrift.seat(1), thrift.seat(2)];
    seats[1].answered(100);
    thrift.lock().voters = vec![(0..3).collect()];
    thrift.lock().all.values_mut().for_each(|f| (f.loaded, f.counted.1) = (true, u32::MAX));
    let input = futures::stream::repeat_with(|| request(99, 120, 99));
    let mut output = Box::pin(rested(input, Some(seats[0].clone()), wanted.clone()));
    assert!(output.next().now_or_never().is_some());
    assert!(thrift.lock().all[&1].resting);
    (output, seats)
}

#[tokio::test]
async fn a_rest_ends_for_a_followers_caller() {
    let wanted = Wanted::default();
    let (mut output, _seats) = resting(LONG, &wanted);
    assert!(output.next().now_or_never().is_none());
    let _call = wanted.call();
    assert!(output.next().now_or_never().is_some());
}

#[tokio::test]
async fn a_rest_ends_when_the_majority_needs_the_follower() {
    let (mut output, [own, _other]) = resting(LONG, &Wanted::default());
    own.answered(100);
    assert!(output.next().now_or_never().is_none());
    own.answered(121);
    assert!(output.next().now_or_never().is_some());
}

#[tokio::test]
async fn a_rest_ends_by_itself_and_a_seat_with_its_stream() {
    let (mut output, [own, other]) = resting(REST, &Wanted::default());
    assert!(tokio::time::timeout(Duration::from_secs(30), output.next()).await.unwrap().is_some());
    drop((output, own));
    assert_eq!(other.thrift.lock().all.len(), 1);
}
