//! A cause needs a present symptom, and a symptom without a cause gets its best evidence.

use super::advice::ready;
use super::*;

fn report(case: &Case) -> String {
    judge(&case.facts, &case.subject).0.unwrap().to_string()
}

#[test]
fn an_exit_before_a_reboot_is_no_failure() {
    for code in [0, 1, 137, 143] {
        for (sandbox, is_blamed) in [("2025-12-31T23:55:00Z", false), ("2025-12-31T23:00:00Z", true)] {
            let mut pod = ready(json!({}));
            pod["status"]["containerStatuses"][0]["lastState"] = json!({"terminated":
                {"exitCode": code, "startedAt": "2025-12-31T23:00:00Z", "finishedAt": "2025-12-31T23:54:00Z"}});
            let condition =
                json!({"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": sandbox});
            pod["status"]["conditions"].as_array_mut().unwrap().push(condition);
            let report = report(&Case::of_pod(pod, &[]));
            assert_eq!(report.contains("Cause"), is_blamed, "{report}");
        }
    }
}

#[test]
fn one_crash_is_no_crash_loop() {
    for (restarts, is_blamed) in [(1, false), (2, true)] {
        let mut pod = ready(json!({}));
        let status = &mut pod["status"]["containerStatuses"][0];
        status["restartCount"] = restarts.into();
        status["state"]["running"]["startedAt"] = "2025-12-31T23:59:30Z".into();
        status["lastState"]["terminated"] =
            json!({"exitCode": 1, "startedAt": "2025-12-31T23:58:45Z", "finishedAt": "2025-12-31T23:59:30Z"});
        let report = report(&Case::of_pod(pod, &[]));
        assert!(report.contains("exited with code 1") && report.contains("Cause") == is_blamed, "{report}");
    }
}

#[test]
fn a_terminating_pod_is_a_cause_only_if_it_is_late_or_needed() {
    for (replicas, deadline, is_blamed) in [(1, TIME, false), (2, TIME, true), (1, "2025-12-31T23:59:00Z", true)] {
        let mut new = ready(json!({}));
        new["metadata"] = json!({"ownerReferences": owner("ReplicaSet", "db")});
        let mut old = new.clone();
        old["metadata"]["deletionTimestamp"] = deadline.into();
        let report = report(&Case::new(&[
            object(Resource::ReplicaSet, "db", json!({"spec": {"replicas": replicas, "selector": {}}})),
            object(Resource::Pod, "new", new),
            object(Resource::Pod, "old", old),
        ]));
        assert!(report.contains("was deleted") && report.contains("Cause") == is_blamed, "{report}");
    }
}

#[test]
fn the_service_of_a_working_stateful_set_is_at_most_a_warning() {
    for (name, mut pod, expected) in [
        ("db", ready(json!({})), "No problem found"),
        ("absent", ready(json!({})), "Warning: Service \"absent\""),
        ("absent", crashed(json!({})), "Cause: Service \"absent\""),
    ] {
        pod["metadata"] = json!({"ownerReferences": owner("StatefulSet", "db")});
        let spec = json!({"serviceName": name, "selector": {}, "template": {"metadata": {"labels": {"a": "b"}}}});
        let report = report(&Case::new(&[
            object(Resource::StatefulSet, "db", json!({"spec": spec})),
            object(Resource::Service, "db", json!({"spec": {"selector": {"a": "b"}}})),
            object(Resource::Pod, "db-0", pod),
        ]));
        assert!(report.contains(expected) && report.contains("Cause") == expected.contains("Cause"), "{report}");
    }
}

#[test]
fn an_unknown_crash_quotes_its_error_wherever_that_is() {
    for (error, after) in [
        ("panic: nil map", "main.run()\n\t/src/errors.go:7\n".repeat(30)),
        ("FATAL: schema 7 is too new", "error while closing\n".repeat(8)),
        ("unknown option -x", "  --on-error ACTION\n".repeat(40)),
    ] {
        let log = format!("WARN: error reporting is off\n{error}\n{after}");
        let finding = Case::of_pod(crashed(json!({})), &[]).with_log(&log).first();
        assert_says(&finding, &format!("the most relevant error in its log: {error}"));
    }
}

#[test]
fn a_probe_expands_only_literal_variables() {
    let reference = json!({"configMapKeyRef": {"name": "app", "key": "DIR"}});
    for (mut container, expected) in [
        (json!({"envFrom": [{"configMapRef": {"name": "app"}}]}), "$(DIR) in its command is not expanded"),
        (json!({"env": [{"name": "DIR", "valueFrom": reference}]}), "$(DIR) in its command expands to nothing"),
        (json!({"env": [{"name": "DIR", "value": "/"}]}), "its command exits with code 1"),
    ] {
        container["readinessProbe"] = json!({"exec": {"command": ["ls", "$(DIR)"]}});
        let settings = object(Resource::ConfigMap, "app", json!({"data": {"DIR": "/"}}));
        let mut case = Case::of_pod(pod(container, json!({"running": {"startedAt": TIME}})), &[settings]);
        let probes = vec![ProbeFacts { kind: ProbeKind::Readiness.into(), code: 1, ..Default::default() }];
        let runs = vec![Run { probes, ..Default::default() }];
        let containers = vec![ContainerFacts { name: "c".into(), runs, ..Default::default() }];
        let facts = PodFacts { uid: "app".into(), containers, ..Default::default() };
        case.facts.insert(Inspect::new(case.pod()), Ok(facts));
        assert_says(&case.first(), expected);
    }
}

/// The documents of each example, which is a file or a folder.
fn examples(folder: &std::path::Path) -> Vec<Vec<Value>> {
    let mut found = Vec::new();
    for path in folder.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.ends_with("chaos") {
            found.extend(examples(&path));
        } else if path.is_dir() {
            found.push(examples(&path).concat());
        } else if path.extension().is_some_and(|extension| extension == "yaml") {
            let documents = trellis_model::yaml::Reader::default().documents(&std::fs::read_to_string(path).unwrap());
            found.push(documents.into_iter().map(|document| document.unwrap().value).collect());
        }
    }
    found
}

/// A Ready Pod whose containers were stopped by a shutdown.
fn rebooted(mut template: Value) -> Value {
    let exit = json!({"exitCode": 143, "startedAt": "2025-12-31T23:00:00Z", "finishedAt": "2025-12-31T23:59:00Z"});
    let statuses = template["spec"]["containers"].as_array().unwrap().iter().map(|container| {
        json!({"name": container["name"], "image": "app", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {"startedAt": TIME}}, "lastState": {"terminated": exit}})
    });
    let conditions = ["Ready", "PodReadyToStartContainers"]
        .map(|type_| json!({"type": type_, "status": "True", "lastTransitionTime": TIME}));
    template["status"] =
        json!({"phase": "Running", "conditions": conditions, "containerStatuses": Vec::from_iter(statuses)});
    template["spec"]["nodeName"] = "n1".into();
    template
}

#[test]
fn no_shipped_example_is_blamed_while_its_pods_are_ready() {
    let (mut examined, mut blamed) = (0, String::new());
    for example in examples(concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples").as_ref()) {
        let mut objects = Vec::new();
        for manifest in example {
            let Some(kind) = Resource::ALL.into_iter().find(|kind| manifest["kind"] == kind.name()) else { continue };
            let (name, spec) = (manifest["metadata"]["name"].as_str().unwrap(), &manifest["spec"]);
            for index in (0..spec["replicas"].as_u64().unwrap_or(1)).filter(|_| spec["template"].is_object()) {
                let mut pod = rebooted(spec["template"].clone());
                pod["metadata"]["namespace"] = manifest["metadata"]["namespace"].clone();
                pod["metadata"]["ownerReferences"] = owner(kind.name(), name);
                objects.push(object(Resource::Pod, &format!("{name}-{index}"), pod));
            }
            objects.push(object(
                kind,
                name,
                if kind == Resource::Pod { rebooted(manifest.clone()) } else { manifest.clone() },
            ));
        }
        for subject in objects.iter().filter(|one| matches!(one.kind(), Resource::Pod | Resource::StatefulSet)) {
            let report = report(&Case { subject: subject.clone(), ..Case::new(&objects) });
            blamed.extend(report.contains("Cause").then_some(report));
            examined += 1;
        }
    }
    assert!(examined > 50 && blamed.is_empty(), "{examined} examined\n{blamed}");
}
