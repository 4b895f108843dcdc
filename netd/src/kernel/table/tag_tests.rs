//! A rule's tag is a hash of its `Debug` text, and a netd rewrites every rule whose tag it does not know. So renaming
//! a variant or a field would make an upgrade rewrite the node's tables. These are the texts of 0.7.0.
#![allow(clippy::unwrap_used)]

use super::{Expr, Field, Verdict, tag};

const NETWORK: &str = "Ipv4Network { addr: 10.244.0.0, prefix: 16 }";

#[test]
fn the_tag_is_a_hash_of_the_debug_text() {
    let rule: [Expr; 2] = [Expr::State(6), Expr::Verdict(Verdict::Accept)];
    assert_eq!(tag(&rule), "7757ad2d8e951c9b");
}

#[test]
fn expressions_keep_their_released_text() {
    let network = "10.244.0.0/16".parse().unwrap();
    let address = "192.0.2.1".parse().unwrap();
    let port = || vec![Field::Port];
    let released: [(Expr, &str); _] = [
        (Expr::Ipv4, "Ipv4"),
        (Expr::In(Field::Source, network), &format!("In(Source, {NETWORK})")),
        (Expr::NotIn(Field::Source, network), &format!("NotIn(Source, {NETWORK})")),
        (Expr::ProtocolIs(6), "ProtocolIs(6)"),
        (Expr::PortIs(80), "PortIs(80)"),
        (Expr::PortBetween(80, 90), "PortBetween(80, 90)"),
        (Expr::TcpFlags { mask: 2, value: 0 }, "TcpFlags { mask: 2, value: 0 }"),
        (Expr::BytesAre(8, vec![1, 2]), "BytesAre(8, [1, 2])"),
        (Expr::SetUdpPort(2, 7946), "SetUdpPort(2, 7946)"),
        (Expr::InputIs("eth0".into()), r#"InputIs("eth0")"#),
        (Expr::OutputIs("eth0".into()), r#"OutputIs("eth0")"#),
        (Expr::NoTrack, "NoTrack"),
        (Expr::State(6), "State(6)"),
        (Expr::OriginalDirection, "OriginalDirection"),
        (Expr::ReplyDirection, "ReplyDirection"),
        (Expr::MarkSet(1), "MarkSet(1)"),
        (Expr::MarkUnset(1), "MarkUnset(1)"),
        (Expr::Member(port(), "set".into()), r#"Member([Port], "set")"#),
        (Expr::NotMember(port(), "set".into()), r#"NotMember([Port], "set")"#),
        (Expr::ClampMss(1400), "ClampMss(1400)"),
        (Expr::SetMark(1), "SetMark(1)"),
        (Expr::ClearMark(1), "ClearMark(1)"),
        (Expr::VerdictMap(port(), "map"), r#"VerdictMap([Port], "map")"#),
        (Expr::Dnat(port(), "map"), r#"Dnat([Port], "map")"#),
        (Expr::RememberDestination(port(), "map", 5), r#"RememberDestination([Port], "map", 5)"#),
        (Expr::Count(port(), "set", 5), r#"Count([Port], "set", 5)"#),
        (Expr::Snat(address), "Snat(192.0.2.1)"),
        (Expr::Duplicate(address), "Duplicate(192.0.2.1)"),
        (Expr::Masquerade, "Masquerade"),
        (Expr::MasqueradeRandom, "MasqueradeRandom"),
        (Expr::RejectTcp, "RejectTcp"),
        (Expr::RejectIcmp, "RejectIcmp"),
        (Expr::Verdict(Verdict::Drop), "Verdict(Drop)"),
        (Expr::Verdict(Verdict::Accept), "Verdict(Accept)"),
        (Expr::Verdict(Verdict::Return), "Verdict(Return)"),
        (Expr::Verdict(Verdict::Jump("a".into())), r#"Verdict(Jump("a"))"#),
        (Expr::Verdict(Verdict::Goto("a".into())), r#"Verdict(Goto("a"))"#),
    ];
    for (expression, text) in released {
        assert_eq!(format!("{expression:?}"), text);
    }
}

#[test]
fn fields_keep_their_released_text() {
    let released = [
        (Field::Source, "Source"),
        (Field::Destination, "Destination"),
        (Field::Protocol, "Protocol"),
        (Field::Port, "Port"),
        (Field::OriginalSource, "OriginalSource"),
        (Field::OriginalDestination, "OriginalDestination"),
        (Field::OriginalPort, "OriginalPort"),
        (Field::ReplySource, "ReplySource"),
        (Field::ReplyPort, "ReplyPort"),
        (Field::Random(3), "Random(3)"),
    ];
    for (field, text) in released {
        assert_eq!(format!("{field:?}"), text);
    }
}
