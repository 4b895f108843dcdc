//! The Services that a Ready Pod uses.

use super::advice::ready;
use super::*;

fn site() -> Value {
    ready(json!({"env": [{"name": "DB_HOST", "value": "db"}]}))
}

/// With the Service `db` and these objects.
fn findings(site: Value, others: &[AnyObject]) -> Vec<Finding> {
    let service = json!({"spec": {"selector": {"app": "db"}, "ports": [{"port": 5432}]}});
    let case = Case::of_pod(site, &[&[object(Resource::Service, "db", service)], others].concat());
    judge(&case.facts, &case.subject).0.unwrap().findings
}

fn database(mut pod: Value) -> AnyObject {
    pod["metadata"] = json!({"labels": {"app": "db"}});
    object(Resource::Pod, "db-0", pod)
}

#[test]
fn a_dependency_without_a_ready_pod_is_a_warning_with_its_cause() {
    let template = json!({"metadata": {"labels": {"app": "db"}}});
    let scaled_down = object(Resource::Deployment, "db", json!({"spec": {"replicas": 0, "template": template}}));
    let lost = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let mut stranded = pod(json!({}), json!({"running": {}}));
    stranded["spec"]["nodeName"] = "n2".into();
    for (others, cause) in [
        (vec![], "matches no Pod"),
        (vec![scaled_down], "scaled to zero"),
        (vec![database(crashed(json!({})))], "exited with code 1"),
        (vec![database(stranded), object(Resource::Node, "n2", lost)], "node n2 is lost"),
    ] {
        let findings = findings(site(), &others);
        assert_says(&findings[0], "-> service/db: ");
        assert_says(&findings[0], cause);
        assert!(findings.iter().all(Finding::is_warning), "{findings:?}");
    }
}

#[test]
fn one_ready_pod_is_enough() {
    let mut broken = crashed(json!({}));
    broken["metadata"] = json!({"labels": {"app": "db"}});
    assert_eq!(findings(site(), &[database(ready(json!({}))), object(Resource::Pod, "db-1", broken)]), []);
}

#[test]
fn a_past_crash_does_not_hide_the_dependency() {
    let mut site = site();
    let exit = json!({"exitCode": 1, "startedAt": "2025-12-31T23:54:50Z", "finishedAt": "2025-12-31T23:54:55Z"});
    site["status"]["containerStatuses"][0]["lastState"] = json!({"terminated": exit});
    let without_database = findings(site.clone(), &[]);
    assert!(without_database[0].past, "{without_database:?}");
    assert_says(&without_database[1], "-> service/db: has no endpoints");
    assert_eq!(findings(site, &[database(ready(json!({})))]).len(), 1);
}
