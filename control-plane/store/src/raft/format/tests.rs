#![allow(clippy::unwrap_used)]
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::CommittedLeaderId;
use openraft::{EntryPayload, Membership};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Encoded;
use super::messages::{self, Complaint};
use crate::Outcome;
use crate::raft::config::{Entry, LogId, Payload, SnapshotMeta, StoredMembership, TypeConfig, Vote};
use crate::raft::leader::Unanswered;
use crate::raft::types::{LeaderError, Member, MemberError, MemberStatus};
use crate::raft::wire;

fn recorded(name: &str) -> Vec<u8> {
    let mut lines = include_str!("messages-0.7.0.txt").lines();
    let hex = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

#[track_caller]
fn same_bytes<T: Serialize + DeserializeOwned>(name: &str, value: &T) {
    let bytes = recorded(name);
    assert_eq!(wire::encode(value).unwrap(), bytes, "{name} is encoded differently");
    assert_eq!(wire::encode(&wire::decode::<T>(&bytes).unwrap()).unwrap(), bytes, "{name} is decoded differently");
}

#[track_caller]
fn same_after_conversion<T: Encoded>(name: &str, value: &T) {
    same_bytes(name, &value.to_format());
    same_bytes(name, &wire::decode_as::<T>(&recorded(name)).unwrap().to_format());
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

fn member(id: u64) -> Member {
    let (api_address, peer_address) = (format!("10.0.0.{id}:6443"), format!("10.0.0.{id}:2380"));
    Member { id, name: format!("n{id}"), api_address, peer_address }
}

/// In the middle of a change of voters, with a learner.
fn membership() -> Membership<u64, Member> {
    let members: BTreeMap<_, _> = (1..=4).map(|id| (id, member(id))).collect();
    Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])], members).unwrap()
}

fn votes() -> (Vote, Vote, Option<LogId>) {
    (Vote::new_committed(300, 2), Vote::new(301, 3), Some(id(299, 70_000)))
}

#[test]
fn appends_have_the_released_bytes() {
    let (vote, candidate, last) = votes();
    let command = EntryPayload::Normal(Payload(Bytes::from_static(b"command")));
    let payloads = [EntryPayload::Blank, command, EntryPayload::Membership(membership())];
    let entries = payloads.into_iter().zip(70_001..).map(|(payload, index)| Entry { log_id: id(300, index), payload });
    let leader_commit = Some(id(299, 69_999));
    let append =
        AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: last, entries: entries.collect(), leader_commit };
    same_after_conversion("append", &append);
    assert_eq!(wire::append(&append).unwrap().payload, recorded("append"));
    let heartbeat =
        AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: None, entries: vec![], leader_commit: None };
    same_after_conversion("heartbeat", &heartbeat);
    let replies: [(_, AppendResult<TypeConfig>); 4] = [
        ("appended", Ok(last)),
        ("appended-nothing", Ok(None)),
        ("conflict", Err(AppendError::Conflict { log_id: id(299, 70_000), hint: None })),
        ("higher-vote", Err(AppendError::HigherVote(candidate))),
    ];
    for (name, reply) in replies {
        same_after_conversion(name, &reply);
    }
}

#[test]
fn a_complaint_only_adds_bytes_after_the_released_reply() {
    let reply: AppendResult<TypeConfig> = Ok(votes().2);
    let released = recorded("appended");
    assert_eq!(wire::append_reply(&reply, None).unwrap().payload, released);
    assert_eq!(wire::decode_append_reply(&released).unwrap(), (reply.clone(), None));
    for complaint in [Complaint::SlowDisk, Complaint::CannotForward] {
        let bytes = wire::append_reply(&reply, Some(complaint)).unwrap().payload;
        assert!(bytes.starts_with(&released));
        assert_eq!(wire::decode_as::<AppendResult<TypeConfig>>(&bytes).unwrap(), reply);
        assert_eq!(wire::decode_append_reply(&bytes).unwrap(), (reply.clone(), Some(complaint)));
    }
    let from_a_later_release = [&released[..], &[99]].concat();
    assert_eq!(wire::decode_append_reply(&from_a_later_release).unwrap(), (reply, None));
}

#[test]
fn a_conflict_hint_only_adds_bytes_that_are_no_complaint() {
    let log_id = votes().2.unwrap();
    let conflict = |hint| -> AppendResult<TypeConfig> { Err(AppendError::Conflict { log_id, hint }) };
    let hinted = conflict(Some(openraft::raft::ConflictHint::new(vec![log_id])));
    let bytes = wire::append_reply(&hinted, None).unwrap().payload;
    assert!(bytes.starts_with(&wire::append_reply(&conflict(None), None).unwrap().payload));
    assert_eq!(wire::decode_append_reply(&bytes).unwrap(), (hinted, None));
    let complaining = wire::append_reply(&conflict(None), Some(Complaint::SlowDisk)).unwrap().payload;
    assert_eq!(wire::decode_append_reply(&complaining).unwrap(), (conflict(None), Some(Complaint::SlowDisk)));
}

#[test]
fn votes_have_the_released_bytes() {
    let (leader, candidate, last) = votes();
    let ordinary = VoteRequest::<TypeConfig>::new(candidate, last);
    let in_handover = VoteRequest { leadership_transfer_from: Some(leader), ..ordinary.clone() };
    let received = |name, own| wire::decode::<messages::VoteRequest>(&recorded(name)).unwrap().received(own);
    for (name, request) in [("vote", &ordinary), ("vote-in-handover", &in_handover)] {
        same_bytes(name, &messages::VoteRequest::new(request));
        assert_eq!(received(name, leader), *request);
    }
    for unrelated in [Vote::new_committed(299, 2), Vote::new_committed(301, 1), Vote::new(300, 1)] {
        assert_eq!(received("vote-in-handover", unrelated), ordinary, "the lease of {unrelated} still counts");
    }
    same_after_conversion("vote-granted", &VoteResponse::<TypeConfig>::new(candidate, last, true));
    same_after_conversion("vote-refused", &VoteResponse::<TypeConfig>::new(leader, None, false));
}

#[test]
fn handovers_have_the_released_bytes() {
    let (leader, candidate, last) = votes();
    same_after_conversion("handover", &TransferLeaderRequest::<TypeConfig>::new(leader, 3, last));
    let replies: [(_, TransferLeaderResponse<TypeConfig>); 3] = [
        ("handover-accepted", Ok(())),
        ("handover-vote-changed", Err(TransferLeaderError::VoteChanged { expected: leader, actual: candidate })),
        ("handover-log-not-flushed", Err(TransferLeaderError::LogNotFlushed { expected: last, actual: None })),
    ];
    for (name, reply) in replies {
        same_after_conversion(name, &reply);
    }
}

#[test]
fn snapshots_have_the_released_bytes() {
    let (leader, _, last_log_id) = votes();
    let full = SnapshotMeta { last_log_id, last_membership: StoredMembership::new(Some(id(7, 9)), membership()) };
    for (name, meta) in [("snapshot", full), ("snapshot-empty", SnapshotMeta::default())] {
        same_bytes(name, &(leader.to_format(), meta.to_format()));
        assert_eq!(SnapshotMeta::from_format(meta.to_format()), meta);
    }
    same_after_conversion("snapshot-installed", &leader);
}

#[test]
fn the_leaders_answers_have_the_released_bytes() {
    let (matched_index, silent_millis) = (Some(70_000), Some(200));
    let members = vec![MemberStatus { member: member(1), voter: true, leader: false, matched_index, silent_millis }];
    same_bytes("members", &members);
    let answers = [
        ("written", Ok(Outcome::Done { revisions: vec![500], replayed: false })),
        ("not-taken", Err(Unanswered::NotTaken("why".into()))),
        ("unknown", Err(Unanswered::Unknown("why".into()))),
    ];
    for (name, answer) in answers {
        same_bytes(name, &answer);
    }
    same_bytes("member-error", &MemberError::TooMany { id: 6, voters: 5, limit: 5 });
    same_bytes("leader-error", &MemberError::Leader(LeaderError::Stopped("why".into())));
}

#[test]
fn a_voter_that_is_not_a_member_does_not_decode() {
    let members = super::Members { voters: vec![BTreeSet::from([1])], members: BTreeMap::new() };
    assert!(wire::decode::<super::Membership>(&wire::encode(&members).unwrap()).is_err());
}
