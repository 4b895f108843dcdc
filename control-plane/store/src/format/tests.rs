#![allow(clippy::unwrap_used)]

use std::fmt::Debug;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::*;

#[track_caller]
fn pinned<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T, bytes: &[u8]) {
    assert_eq!(postcard::to_stdvec(&value).unwrap(), bytes);
    assert_eq!(postcard::from_bytes::<T>(bytes).unwrap(), value);
}

fn key() -> Key {
    Key::new("g", "K", "s", "n")
}

const KEY: &[u8] = b"\x01g\x01K\x01s\x01n";

#[test]
fn every_operation_keeps_its_encoding() {
    let pair = |a: &str, b: &str| vec![(a.to_owned(), b.to_owned())];
    let index = Index { uid: "u".into(), labels: pair("l", "1"), fields: pair("f", "2"), owners: vec!["o".into()] };
    let object = Stored { json: Bytes::from_static(b"{}"), splice_at: 13, index, sealed: true };
    let stored: &[u8] = b"\x02{}\x0d\x01u\x01\x01l\x011\x01\x01f\x012\x01\x01o\x01";
    let version = Versioned { key: key(), revision: 9, create_revision: 8, object: object.clone() };
    pinned(version, &[KEY, b"\x09\x08", stored].concat());
    pinned(Op::Put { key: key(), when: When::Absent, object }, &[b"\x00", KEY, b"\x01", stored].concat());
    pinned(Op::Delete { key: key(), when: When::Always }, &[b"\x01", KEY, b"\x00"].concat());
    pinned(Op::Check { key: key(), when: When::Exists }, &[b"\x02", KEY, b"\x02"].concat());
    let value = Bytes::from_static(b"v");
    pinned(Op::SysPut { key: "k".into(), when: SysWhen::Absent, value }, b"\x03\x01k\x01\x01v");
    pinned(Op::SysDelete { key: "k".into(), when: SysWhen::Always }, b"\x04\x01k\x00");
    pinned(When::Revision(7), b"\x03\x07");
    pinned(When::Uid("u".into()), b"\x04\x01u");
    pinned(When::RevisionAndUid(7, "u".into()), b"\x05\x07\x01u");
    pinned([SysWhen::Exists, SysWhen::Revision(7)], b"\x02\x03\x07");
    let command = Command::new(300, vec![Op::SetFeatureLevel(2)]).with_request_id("r").fenced(4);
    assert_eq!(&command.encode().unwrap()[..], b"\x01\x01\x01r\xac\x02\x01\x04\x01\x05\x02");
}

#[test]
fn every_outcome_keeps_its_encoding() {
    use OpError::{AlreadyExists, Duplicate, FeatureLevelLowered, NotFound, RevisionMismatch, UidMismatch};
    pinned(Outcome::Done { revisions: vec![7], replayed: true }, b"\x00\x01\x07\x01");
    let current = Some(Current { revision: 7, uid: "u".into() });
    pinned(Outcome::Failed { op: 3, why: RevisionMismatch, current }, b"\x01\x03\x02\x01\x07\x01u");
    pinned(Outcome::FencedOut { term: 4 }, b"\x02\x04");
    pinned(Outcome::TooLarge(LimitExceeded { what: "w".into(), limit: 5, actual: 6 }), b"\x03\x01w\x05\x06");
    pinned(Outcome::Refused("w".into()), b"\x04\x01w");
    pinned(
        [AlreadyExists, NotFound, RevisionMismatch, UidMismatch, Duplicate, FeatureLevelLowered],
        &[0, 1, 2, 3, 4, 5],
    );
}

#[test]
fn a_key_keeps_the_text_that_secret_encryption_authenticates() {
    assert_eq!(Key::new("", "Secret", "shop", "login").to_string(), "Secret shop/login");
    assert_eq!(Key::new("apps", "Deployment", "shop", "web").to_string(), "Deployment shop/web");
    assert_eq!(Key::new("", "Node", "", "n1").to_string(), "Node n1");
}
