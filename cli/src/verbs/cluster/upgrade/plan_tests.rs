#![allow(clippy::unwrap_used)]

use trellis_proto::api::DaemonVersion;

use super::plan::{Goal, Machine, Obstacle, Role, Version, check_level, plan};

const OLD: &str = "0.9.0+2b83f341";
const NEW: &str = "0.10.0+1a2b3c4d";

fn machine(name: &str, role: Role, version: &str) -> Machine {
    let daemon = DaemonVersion { version: version.to_owned(), reachable: true, feature_level: 0 };
    Machine {
        name: name.to_owned(),
        role,
        architecture: Some("amd64".to_owned()),
        daemons: vec![("agent", daemon.clone()), ("netd", daemon)],
        is_lagging: false,
        is_unconfirmed: false,
    }
}

fn fleet() -> Vec<Machine> {
    let roles = [("a", Role::Worker), ("b", Role::Leader), ("c", Role::Follower), ("d", Role::Follower)];
    roles.into_iter().map(|(name, role)| machine(name, role, OLD)).collect()
}

fn order(machines: &[Machine], skipped: &[&str]) -> Result<String, Obstacle> {
    let skipped = skipped.iter().map(|name| (*name).to_owned()).collect();
    let goal = Goal { version: Version::parse(NEW).unwrap(), architectures: vec!["amd64"], skipped };
    Ok(plan(machines, &goal)?.iter().map(|machine| machine.name.as_str()).collect())
}

fn after(change: impl FnOnce(&mut [Machine])) -> Result<String, Obstacle> {
    let mut machines = fleet();
    change(&mut machines);
    order(&machines, &[])
}

#[test]
fn followers_come_first_and_every_prefix_resumes() {
    let mut machines = fleet();
    for expected in ["cdba", "dba", "ba", "a"] {
        assert_eq!(order(&machines, &[]).unwrap(), expected);
        let next = machines.iter_mut().find(|machine| expected.starts_with(&machine.name)).unwrap();
        *next = machine(&next.name, next.role, NEW);
    }
    assert_eq!(order(&machines, &[]).unwrap(), "");
}

#[test]
fn the_order_follows_a_new_leader() {
    assert_eq!(after(|all| (all[1].role, all[2].role) = (Role::Follower, Role::Leader)).unwrap(), "bdca");
}

#[test]
fn a_node_is_done_only_when_all_its_daemons_are_new_and_confirmed() {
    assert_eq!(after(|all| all[2].daemons[0].1.version = NEW.to_owned()).unwrap(), "cdba");
    let unconfirmed = Machine { is_unconfirmed: true, ..machine("a", Role::Worker, NEW) };
    assert_eq!(after(|all| all[0] = unconfirmed).unwrap(), "acdb");
}

#[test]
fn an_unhealthy_cluster_is_waited_for() {
    let upgraded_and_down = |all: &mut [Machine]| {
        all[2] = machine("c", Role::Follower, NEW);
        all[2].daemons[1].1.reachable = false;
    };
    for (outcome, expected) in [
        (after(|all| all[1].role = Role::Follower), Obstacle::NoLeader),
        (after(|all| all[3].is_lagging = true), Obstacle::Lagging("d".into())),
        (after(|all| all[0].daemons[0].1.reachable = false), Obstacle::Down { node: "a".into(), daemon: "agent" }),
        (after(upgraded_and_down), Obstacle::Down { node: "c".into(), daemon: "netd" }),
    ] {
        assert!(expected.is_temporary());
        assert_eq!(outcome, Err(expected));
    }
}

#[test]
fn what_would_stop_a_later_node_stops_the_first() {
    let newer = Version::parse("0.11.0").unwrap();
    for (outcome, expected) in [
        (after(|all| all[1].architecture = None), Obstacle::NoAgent("b".into())),
        (
            after(|all| all[0].architecture = Some("arm64".into())),
            Obstacle::NoTarball { node: "a".into(), architecture: "arm64".into() },
        ),
        (
            after(|all| all[0].daemons[1].1.version = newer.to_string()),
            Obstacle::Newer { node: "a".into(), version: newer },
        ),
    ] {
        assert!(!expected.is_temporary());
        assert_eq!(outcome, Err(expected));
    }
    let by_hand = Machine { architecture: None, ..machine("b", Role::Leader, NEW) };
    assert_eq!(after(|all| all[1] = by_hand).unwrap(), "cda");
}

#[test]
fn only_the_previous_release_is_upgraded_while_it_runs() {
    let old = Version::parse("0.8.0").unwrap();
    let mut machines = fleet();
    machines[0].daemons[1].1.version = old.to_string();
    let obstacle = order(&machines, &[]).unwrap_err();
    assert!(!obstacle.is_temporary() && obstacle.to_string().contains("upgrade to 0.9.0"), "{obstacle}");
    assert_eq!(obstacle, Obstacle::TooOld { node: "a".into(), version: old });
    assert_eq!(order(&machines, &["a"]).unwrap(), "cdb");
    assert_eq!([8, 9].map(check_level), [Err(Obstacle::LevelTooLow(8)), Ok(())]);
}

#[test]
fn only_workers_can_be_skipped() {
    let mut machines = fleet();
    machines[0].daemons[0].1.reachable = false;
    assert_eq!(order(&machines, &["a"]).unwrap(), "cdb");
    for name in ["c", "typo"] {
        assert_eq!(order(&machines, &[name]), Err(Obstacle::CannotSkip(name.into())));
    }
}

#[test]
fn a_version_has_three_numbers() {
    assert_eq!(Version::parse(NEW).unwrap().to_string(), "0.10.0");
    for text in ["", "0.5", "0.5.0.1", "0.5.x", "0.5.0; reboot"] {
        assert_eq!(Version::parse(text), None, "{text}");
    }
}
