#![allow(clippy::unwrap_used)]

use tempfile::TempDir;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::*;

const LONG: Duration = Duration::from_secs(60);

/// A `kubectl` that is this shell script.
fn scripted(script: &str) -> (TempDir, Kubectl) {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("kubectl");
    // If this process wrote it, another test's child could inherit the open file and cause ETXTBSY.
    let write = r#"printf '#!/bin/sh\n%s\n' "$0" >"$1" && chmod +x "$1""#;
    assert!(Command::new("sh").args(["-c", write, script]).arg(&program).status().unwrap().success());
    (directory, Kubectl { program, ..Kubectl::new("staging").unwrap() })
}

#[test]
fn a_call_names_its_context_and_a_name_is_never_a_flag() {
    assert!(Kubectl::new("").is_err());
    let (_directory, kubectl) = scripted("echo forbidden >&2; exit 1");
    assert_eq!(
        kubectl.delete::<Pod>("shop", "--all", Some(1)).unwrap_err().to_string(),
        "kubectl --context=staging delete --ignore-not-found --wait=false --grace-period=1 --namespace=shop \
         pods/--all failed (exit code 1)\n    forbidden"
    );
}

#[test]
fn only_empty_output_of_a_successful_call_means_that_an_object_is_absent() {
    let get = |script| scripted(script).1.get::<Pod>("shop", "a");
    assert_eq!(get("").unwrap(), None);
    assert!(get(r#"echo '{"kind": "Pod", "newerField": 1}'"#).unwrap().is_some());
    assert!(get("exit 1").is_err() && get(r#"echo '{"spec": 1}'"#).is_err());
}

#[test]
fn a_call_has_a_deadline_and_takes_more_input_than_a_pipe_holds() {
    let input = vec![b'x'; 1 << 20];
    assert_eq!(scripted("cat").1.run_within(&["apply"], &input, LONG).unwrap().len(), input.len());
    let hung = scripted("sleep 60").1.run_within(&["apply"], &input, Duration::from_millis(50));
    assert!(matches!(hung, Err(Error::Deadline { .. })), "{hung:?}");
}

#[test]
fn polling_is_slowed_down() {
    let ((_directory, kubectl), start) = (scripted(""), Instant::now());
    kubectl.run(&["version"]).unwrap();
    kubectl.clone().run(&["version"]).unwrap();
    assert!(start.elapsed() >= REPEAT_DELAY);
}

#[tokio::test]
async fn a_watch_has_the_path_of_the_server_once() {
    for (minor, expected) in [("33", "--raw=/clusters/7/apis/apps/v1/"), ("34+", "--raw=/apis/apps/v1/")] {
        let (_directory, kubectl) = scripted(&format!(
            r#"case "$2" in
            config) echo https://gateway.example/clusters/7/ ;;
            version) echo '{{"clientVersion": {{"minor": "{minor}"}}}}' ;;
            *) exit 1 ;;
            esac"#
        ));
        let Err(error) = kubectl.watch(Resource::Deployment, drop).await;
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_watch_resumes_and_lists_again_when_its_version_has_expired() {
    let (_directory, kubectl) = scripted(
        r#"event() { echo '{"type": "'$1'", "object": {"metadata": {"name": "'$2'", "resourceVersion": "'$3'"}}}'; }
        case "$3" in
        view) echo https://cluster.example:6443/ ;;
        --raw=/api/v1/pods)
            if [ -e "$0.expired" ]; then echo '{"metadata": {"resourceVersion": "9"}, "items": []}'
            else echo '{"metadata": {"resourceVersion": "1"}, "items": [{"metadata": {"name": "a"}}]}'; fi ;;
        *Version=1) event ADDED b 2; event DELETED a 3; event BOOKMARK "" 4 ;;
        *Version=4) touch "$0.expired"; echo '{"type": "ERROR", "object": {"code": 410}}' ;;
        *) echo connection refused >&2; exit 1 ;;
        esac"#,
    );
    let mut seen = Vec::new();
    let report = |change| {
        seen.push(match change {
            Change::Listed(all) => format!("{} listed", all.len()),
            Change::Updated(object) => format!("{} updated", object.name()),
            Change::Deleted(object) => format!("{} deleted", object.name()),
        });
    };
    let Err(error) = kubectl.watch(Resource::Pod, report).await;
    assert_eq!(seen, ["1 listed", "b updated", "a deleted", "0 listed"]);
    assert!(error.to_string().ends_with("connection refused"), "{error}");
}

#[test]
fn a_credential_plugin_runs_again_only_when_its_token_has_expired() {
    for (expiry, is_reused) in
        [("null", true), (r#""2999-01-01T00:00:00Z""#, true), (r#""2001-01-01T00:00:00Z""#, false)]
    {
        let (_directory, script) =
            scripted(&format!(r#"echo '{{"status": {{"token": "'$$'", "expirationTimestamp": {expiry}}}}}'"#));
        let cache = tempfile::NamedTempFile::new().unwrap();
        let plugin = credentials::Plugin { command: script.program, args: None, cache: cache.path().into() };
        assert_eq!(plugin.answer().unwrap() == plugin.answer().unwrap(), is_reused, "{expiry}");
    }
}
