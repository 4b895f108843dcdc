#![allow(clippy::unwrap_used, missing_docs)]

use k8s_openapi::api::core::v1::Event;
use serde_json::{Value, json};
use trellis_model::resources::is_finished;

use super::*;
use crate::simulation::{Sim, rounds};

/// A CronJob that runs every minute, just after a run that has left no Job.
fn cluster(patch: Value) -> Sim {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "work"}]});
    let mut spec =
        json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"backoffLimit": 0, "template": {"spec": pod}}}});
    trellis_model::merge::rfc7386(&mut spec, &patch);
    let mut sim = Sim::with_nodes(1);
    sim.now.wall = "2100-01-01T00:00:00Z".parse().unwrap();
    let metadata = json!({"namespace": "default", "name": "c"});
    sim.apply(json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": metadata, "spec": spec}));
    let now = sim.now.time();
    sim.update::<CronJob>("default", "c", |cron| cron.status.get_or_insert_default().last_schedule_time = Some(now));
    sim.run();
    sim
}

fn wait(sim: &mut Sim, seconds: u64) {
    sim.pass(Duration::from_secs(seconds));
    sim.run();
}

/// The minutes for which a Job exists.
fn runs(sim: &Sim) -> Vec<i64> {
    let minute = |job: Job| {
        let time: Timestamp = job.metadata.annotations.unwrap()[SCHEDULED_TIMESTAMP].parse().unwrap();
        assert_eq!(job.metadata.name.unwrap(), format!("c-{}", time.as_second() / 60));
        time.as_second() / 60 % 1440
    };
    sim.list::<Job>().into_iter().map(minute).collect()
}

fn end_pods(sim: &mut Sim, phase: &str) {
    for pod in sim.pods().iter().filter(|pod| !is_finished(pod)) {
        sim.report(&ObjectKey::of(Resource::Pod, &pod.metadata), phase, |_| {});
    }
    sim.run();
}

#[test]
fn the_concurrency_policy_decides_what_happens_to_a_running_job() {
    for (policy, during, after) in
        [("Allow", vec![1, 2], vec![1, 2]), ("Forbid", vec![1], vec![1, 2]), ("Replace", vec![2], vec![2])]
    {
        let mut sim = cluster(json!({"concurrencyPolicy": policy}));
        (0..2).for_each(|_| wait(&mut sim, 60));
        assert_eq!((runs(&sim), sim.pods().len()), (during.clone(), during.len()), "{policy}");
        end_pods(&mut sim, "Succeeded");
        assert_eq!(runs(&sim), after, "{policy}");
    }
}

#[test]
fn only_the_latest_missed_run_starts_and_only_within_the_deadline() {
    for (deadline, want) in [(json!(null), vec![500]), (json!(40), vec![500]), (json!(20), vec![])] {
        let mut sim = cluster(json!({"suspend": true, "startingDeadlineSeconds": deadline}));
        wait(&mut sim, 500 * 60 + 30);
        assert!(runs(&sim).is_empty());
        sim.update::<CronJob>("default", "c", |cron| cron.spec.suspend = Some(false));
        sim.run();
        assert_eq!(runs(&sim), want, "{deadline}");
        let missed = sim.list::<Event>().iter().any(|event| event.reason.as_deref() == Some("MissSchedule"));
        assert_eq!(missed, want.is_empty());
        wait(&mut sim, 30);
        assert_eq!(runs(&sim).last(), Some(&501));
    }
}

#[test]
fn the_history_keeps_the_latest_jobs_of_each_outcome() {
    let mut sim = cluster(json!({"successfulJobsHistoryLimit": 2}));
    for phase in ["Succeeded", "Failed", "Succeeded", "Failed", "Succeeded"] {
        wait(&mut sim, 60);
        end_pods(&mut sim, phase);
    }
    assert_eq!((runs(&sim), sim.pods().len()), (vec![3, 4, 5], 3));
    let status = sim.find::<CronJob>("default", "c").unwrap().status.unwrap();
    assert!(status.active.is_none() && status.last_successful_time >= status.last_schedule_time, "{status:?}");
}

#[test]
fn runs_resume_after_a_clock_that_was_ahead_is_corrected() {
    for schedule in ["* * * * *", "@every 1m"] {
        let mut sim = cluster(json!({"schedule": schedule, "successfulJobsHistoryLimit": 1}));
        sim.now.wall = "2101-01-01T12:00:00Z".parse().unwrap();
        wait(&mut sim, 60);
        end_pods(&mut sim, "Succeeded");
        assert_eq!(runs(&sim), [721], "{schedule}");
        sim.now.wall = "2100-01-01T00:04:00Z".parse().unwrap();
        (0..2).for_each(|_| wait(&mut sim, 60));
        end_pods(&mut sim, "Succeeded");
        assert_eq!(runs(&sim), [6], "{schedule}");
        let status = sim.find::<CronJob>("default", "c").unwrap().status.unwrap();
        assert!(status.last_successful_time.unwrap() <= sim.now.time(), "{schedule}");
    }
}

#[test]
fn a_clock_that_is_behind_for_a_while_repeats_no_run() {
    for (schedule, behind) in [("* * * * *", "2099-12-31T23:30:00Z"), ("@daily", "2090-01-01T12:00:00Z")] {
        let mut sim = cluster(json!({"schedule": schedule}));
        for time in [behind, "2099-12-31T23:58:30Z"] {
            sim.now.wall = time.parse().unwrap();
            (0..2).for_each(|_| wait(&mut sim, 60));
            assert!(runs(&sim).is_empty(), "{schedule} at {time}");
        }
    }
}

#[test]
fn a_change_of_leader_neither_doubles_nor_drops_a_run() {
    for seed in 0..rounds(3, 8) {
        let mut sim = cluster(json!({}));
        let mut uids = std::collections::BTreeSet::new();
        for minute in 1..=4 {
            sim.pass(Duration::from_secs(60));
            sim.chaos(seed * 10 + minute, 60, |_| {});
            sim.run();
            assert_eq!(runs(&sim), [i64::try_from(minute).unwrap()]);
            // A deleted Job must not come back either.
            let job = sim.list::<Job>().remove(0);
            uids.insert(job.metadata.uid.clone());
            sim.delete(&ObjectKey::of(Resource::Job, &job.metadata));
            sim.chaos(seed * 10 + minute + 5, 30, |sim| assert!(runs(sim).is_empty()));
        }
        sim.converge();
        assert_eq!((uids.len(), runs(&sim).len()), (4, 0));
    }
}

fn with_quota_of_one_job(patch: Value) -> Sim {
    let mut sim = cluster(patch);
    sim.apply(json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"namespace": "default", "name": "q"},
        "spec": {"hard": {"count/jobs.batch": "1"}}}));
    sim.run();
    wait(&mut sim, 60);
    sim
}

#[test]
fn a_replaced_job_frees_its_quota_in_the_same_transaction() {
    let mut sim = with_quota_of_one_job(json!({"concurrencyPolicy": "Replace"}));
    for minute in 2..5 {
        wait(&mut sim, 60);
        assert_eq!(runs(&sim), [minute]);
    }
    // Only as much as was deleted.
    let job = sim.list::<Job>().remove(0);
    let copy = |name: &str| {
        let template = job.spec.as_ref().unwrap().template.spec.clone();
        let manifest = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"namespace": "default", "name": name},
            "spec": {"template": {"spec": template}}});
        Write::Create(crate::simulation::object(manifest))
    };
    let delete = Write::Delete { key: ObjectKey::of(Resource::Job, &job.metadata), uid: String::new(), revision: None };
    assert!(sim.commit(vec![copy("a"), copy("b"), delete.clone()]).refusal().is_some());
    assert!(matches!(sim.commit(vec![copy("a"), delete]), Written::Done(_)));
    assert!(sim.commit(vec![copy("b")]).refusal().is_some());
}

#[test]
fn a_replaced_job_with_a_finalizer_is_deleted_although_its_successor_must_wait() {
    let mut sim = with_quota_of_one_job(json!({"concurrencyPolicy": "Replace"}));
    sim.allow_refusals = true;
    let name = sim.list::<Job>().remove(0).metadata.name.unwrap();
    sim.update("default", &name, |job: &mut Job| job.metadata.finalizers = Some(vec!["example.com/hold".into()]));
    wait(&mut sim, 60);
    assert_eq!(runs(&sim), [1]);
    assert!(sim.list::<Job>()[0].metadata.deletion_timestamp.is_some());
    sim.update("default", &name, |job: &mut Job| job.metadata.finalizers = None);
    (0..3).for_each(|_| wait(&mut sim, 10));
    assert_eq!(runs(&sim), [2]);
}
