#![allow(clippy::unwrap_used)]

use super::*;
use crate::cli::command;
use crate::error::USAGE;

fn checked(line: &str) -> Result<Vec<String>, CliError> {
    let mut program = command();
    let words: Vec<OsString> = ["trellis"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
    let matches = program.try_get_matches_from_mut(&words).unwrap();
    check(&program, &words, &matches)
}

#[test]
fn every_command_has_a_rule_for_every_flag_that_it_inherits() {
    let problems = trellis_flag_rules::audit(&rules(), &command());
    assert!(problems.is_empty(), "update cli/src/flags/mod.rs:\n{}", problems.join("\n"));
}

#[test]
fn a_flag_that_cannot_narrow_or_redirect_a_command_is_refused() {
    for (line, flag, advice) in [
        ("cluster restore f --namespace shop --yes", "--namespace", "--only-namespace"),
        ("-n shop cluster restore f --dry-run", "--namespace", "--only-namespace"),
        ("cluster restore f --namespace=", "--namespace", "--only-namespace"),
        ("cluster -n shop restore f --volumes-only", "--namespace", "--only-namespace"),
        ("cluster restore f --only-namespace shop -n copy", "--namespace", "--as"),
        ("cluster restore f --context staging", "--context", "--context-name"),
        ("cluster restore f --only-namespace shop --context-name staging", "--context-name", "--context"),
        ("cluster restore f --only-namespace shop --labels app=web", "--labels", "whole Namespace"),
        ("cluster backup f -n shop", "--namespace", "--only-namespace"),
        ("cluster backup --now -n shop", "--namespace", "--only-namespace"),
        ("cluster restore-cancel -n other", "--namespace", "every Namespace"),
        ("cluster settings set a=b -n shop", "--namespace", "leave the flag out"),
        ("-n shop volume purge --all -A", "--namespace", "--all-namespaces"),
        ("--context staging cluster recover", "--context", "this machine"),
        ("node reset -n n3 --yes", "--namespace", "this machine"),
    ] {
        let error = checked(line).expect_err(line);
        let text = error.to_string();
        assert!(text.contains(&format!("ignore {flag}:")) && text.contains(advice), "{line}: {text}");
        assert_eq!(error.exit_code(), USAGE);
    }
}

#[test]
fn a_harmless_flag_without_effect_gets_one_warning() {
    for (line, flag) in [
        ("-n shop cluster status", "--namespace"),
        ("-n shop cluster backups", "--namespace"),
        ("-n shop image list", "--namespace"),
        ("-n shop cluster restore f --only-namespace shop", "--namespace"),
        ("-n shop cluster restore f --volumes-only --claim shop/data", "--namespace"),
        ("cluster restore f --volumes-only --node-name n2", "--node-name"),
        ("--config c node reset", "--config"),
        ("cluster init --role control-plane --labels a=b", "--labels"),
        ("cluster backup - --force", "--force"),
        ("why -A -n shop", "--namespace"),
        ("get pods -o json --show-labels", "--show-labels"),
        ("create configmap a -o wide", "--output=wide"),
        ("create -R configmap a", "--recursive"),
        ("run a --image b -i -o yaml", "--output"),
        ("run a --image b --attach -o yaml", "--output"),
        ("run a --image b -i --attach=false --pod-running-timeout 1s", "--pod-running-timeout"),
        ("net can-reach a b --timeout 1s", "--timeout"),
        ("volume move a --no-wait --timeout 1s", "--timeout"),
    ] {
        let warnings = checked(line).expect(line);
        assert!(matches!(&warnings[..], [one] if one.starts_with(&format!("{flag} has no"))), "{line}: {warnings:?}");
    }
}

#[test]
fn flags_with_an_effect_and_those_that_kubectl_ignores_pass_silently() {
    for line in [
        "-n shop get nodes",
        "-n shop get pods -A -o wide --show-labels",
        "-n shop delete namespace shop",
        "-n shop cordon n1",
        "-n shop --context a --config c top nodes -l a=b",
        "-n shop create namespace shop --dry-run=client -o yaml",
        "-n shop create unknown a",
        "-n shop volume trash",
        "--context a cluster restore f --only-namespace shop --as copy",
        "--context a cluster restore f --volumes-only",
        "cluster init --role worker --role control-plane --labels a=b",
        "cluster settings -o json",
        "run a --image b -i --attach=false -o yaml",
        "net can-reach a b --probe --timeout 1s",
    ] {
        assert_eq!(checked(line).expect(line), [""; 0], "{line}");
    }
}

#[test]
fn a_repeated_flag_does_not_silently_change_what_is_restored_or_deleted() {
    for line in [
        "cluster restore f --only-namespace shop --only-namespace default -y",
        "cluster restore f --only-namespace=shop --as a --as=b",
        "volume undelete db --as a --as b",
    ] {
        let error = checked(line).expect_err(line);
        assert!(error.exit_code() == USAGE && error.to_string().contains("takes one value"), "{line}: {error}");
    }
    for (line, flag) in [
        ("delete pods -l a=b --selector=c=d", "--selector"),
        ("delete pods -Ala=b -l=c=d", "--selector"),
        ("-n delete delete pod a --wait=false -nshop", "--namespace"),
        ("--context a volume --context b purge db", "--context"),
        ("drain n1 --pod-selector a=b --pod-selector c=d", "--pod-selector"),
    ] {
        let warnings = checked(line).expect(line);
        assert!(matches!(&warnings[..], [one] if one.starts_with(&format!("{flag} is given"))), "{line}: {warnings:?}");
    }
    for line in [
        "cluster restore f --only-namespace shop --only-namespace=shop --map-node a=b --map-node c=d",
        "-n shop delete -f a -f b -n=shop --timeout 1s --timeout 2s",
        "-n a get pods -n b -l a=b -l c=d",
    ] {
        assert_eq!(checked(line).expect(line), [""; 0], "{line}");
    }
    let program = command();
    for path in repeated::DESTRUCTIVE_COMMANDS {
        assert!(path.split(' ').try_fold(&program, |parent, name| parent.find_subcommand(name)).is_some(), "{path}");
    }
}
