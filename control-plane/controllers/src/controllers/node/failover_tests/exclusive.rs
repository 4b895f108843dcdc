//! Pods that must not run twice.

use trellis_model::failover::{exclusive_claims, must_confirm_start};

use super::evacuation::claim;
use super::*;

fn recreate(spec: Value) -> Value {
    json!({"strategy": {"type": "Recreate"}, "template": {"spec": spec}})
}

fn with_claim() -> Value {
    json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})
}

fn cluster_with_share(mode: &str) -> Sim {
    let mut sim = cluster();
    claim(&mut sim, mode, json!({"nfs": {"server": "nas", "path": "/data"}}));
    sim
}

fn count_bound(sim: &Sim) -> usize {
    sim.pods().into_iter().filter_map(|pod| pod.spec?.node_name).count()
}

#[test]
fn an_exclusive_pod_waits_as_under_kubernetes_unless_its_toleration_is_short() {
    let short = json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 20}]});
    for (patch, seconds) in [(recreate(json!({})), 350), (pod_spec(with_claim()), 350), (recreate(short), 20)] {
        let mut sim = cluster_with_share("ReadWriteOnce");
        run(&mut sim, "Deployment", 1, patch.clone());
        let node = first_node(&sim);
        kill(&mut sim, &node);
        wait(&mut sim, seconds - 4);
        assert_eq!(statuses(&sim), ["NodeLost"], "{patch}");
        wait(&mut sim, 5);
        let (ready, lost): (Vec<_>, Vec<_>) = sim.pods().into_iter().partition(pods::ready);
        assert!(node_loss::replaces(&ready[0].metadata).is_some(), "it may start without its registry");
        assert!(lost.iter().all(|pod| pod.metadata.deletion_timestamp.is_some()), "the original never returns");
    }
}

#[test]
fn an_exclusive_pod_moves_at_once_from_a_node_that_is_declared_down() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, recreate(json!({})));
    let node = first_node(&sim);
    kill(&mut sim, &node);
    let taint = json!({"key": trellis_model::taints::OUT_OF_SERVICE, "effect": "NoExecute"});
    sim.update("", &node, |node: &mut Node| {
        node.spec.as_mut().unwrap().taints.get_or_insert_default().push(serde_json::from_value(taint.clone()).unwrap());
    });
    sim.run();
    assert_eq!(statuses(&sim), ["Running"]);
}

#[test]
fn scratch_volumes_and_several_replicas_move_at_once() {
    for (replicas, path) in [(1, "/var/cache/nginx"), (2, "/data")] {
        let mut sim = cluster();
        let container = json!({"name": "c", "image": "v1", "volumeMounts": [{"name": "v", "mountPath": path}]});
        let spec = json!({"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]});
        run(&mut sim, "Deployment", replicas, pod_spec(spec));
        let node = first_node(&sim);
        kill(&mut sim, &node);
        assert_eq!(sim.pods().into_iter().filter(pods::ready).count(), replicas as usize, "{path}");
    }
}

#[test]
fn a_start_must_be_confirmed_only_if_another_node_could_run_the_exclusive_pod() {
    for (patch, expected) in [
        (recreate(json!({})), true),
        (recreate(json!({"nodeSelector": {"role": "mailer"}})), true),
        (recreate(json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}})), false),
        (recreate(json!({"nodeName": "n1"})), false),
        (recreate(json!({"tolerations": [{"operator": "Exists"}]})), false),
        (json!({}), false),
    ] {
        let mut sim = cluster();
        sim.update("", "n1", |node: &mut Node| {
            node.metadata.labels.as_mut().unwrap().insert("role".into(), "mailer".into());
        });
        run(&mut sim, "Deployment", 1, patch.clone());
        assert_eq!(must_confirm_start(&sim.pods()[0].metadata), expected, "{patch}");
    }
}

#[test]
fn the_annotations_follow_the_nodes_and_the_strategy() {
    let annotations = |sim: &Sim| {
        let metadata = sim.pods().remove(0).metadata;
        (must_confirm_start(&metadata), exclusive_claims(&metadata).count())
    };
    let mut sim = Sim::with_nodes(1);
    declare(&mut sim, "n0", Capabilities::supported());
    claim(&mut sim, "ReadWriteOnce", json!({"nfs": {"server": "nas", "path": "/data"}}));
    run(&mut sim, "Deployment", 1, recreate(with_claim()));
    assert_eq!(annotations(&sim), (false, 1));
    sim.create(crate::simulation::node("n1", "4", "8Gi"));
    sim.run();
    assert_eq!(annotations(&sim), (true, 1));
    sim.update("default", "web", |deployment: &mut Deployment| deployment.spec.strategy = None);
    sim.run();
    assert_eq!(annotations(&sim), (true, 0));
}

#[test]
fn a_new_pod_waits_for_the_writer_of_a_deleted_recreate_deployment() {
    let mut on_n1 = with_claim();
    on_n1["nodeName"] = json!("n1");
    for (patch, mode, while_stopping) in [
        (recreate(with_claim()), "ReadWriteOnce", 1),
        (recreate(on_n1), "ReadWriteOnce", 1),
        (recreate(with_claim()), "ReadWriteMany", 2),
        (pod_spec(with_claim()), "ReadWriteOnce", 2),
    ] {
        let mut sim = cluster_with_share(mode);
        run(&mut sim, "Deployment", 1, patch.clone());
        let before = uids(&sim);
        sim.delete(&ObjectKey::new(Resource::Deployment, "default", "web"));
        // No agent confirms the stop yet.
        sim.apply(manifest("Deployment", 1, &patch));
        sim.settle();
        sim.pass(Duration::from_secs(5));
        sim.settle();
        assert_eq!(count_bound(&sim), while_stopping, "{mode} {patch}");
        wait(&mut sim, 3);
        assert!(statuses(&sim) == ["Running"] && uids(&sim).is_disjoint(&before), "{mode} {patch}");
    }
}

#[test]
fn a_deleted_writer_on_a_lost_node_keeps_a_shared_volume_until_its_toleration_ends() {
    let mut sim = cluster_with_share("ReadWriteOnce");
    run(&mut sim, "Deployment", 1, recreate(with_claim()));
    let node = first_node(&sim);
    kill(&mut sim, &node);
    sim.delete(&ObjectKey::new(Resource::Deployment, "default", "web"));
    run(&mut sim, "Deployment", 1, recreate(with_claim()));
    wait(&mut sim, 290);
    assert_eq!(statuses(&sim), ["Pending", "Unknown"]);
    wait(&mut sim, 15);
    assert_eq!(statuses(&sim), ["Running"]);
}
