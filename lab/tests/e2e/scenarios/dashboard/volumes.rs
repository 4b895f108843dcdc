//! Where the page shows the data, before and after a node with databases is killed.

use serde_json::json;
use trellis_lab_core::cluster::workload::web;

use super::{button, card, wipe_question, with_browser};
use crate::{
    browser::Browser,
    cluster::Cluster,
    harness::Outcome,
    own_lab::OwnLab,
    scenarios::network_disks::{skip_without_loop_devices, small_lab, start},
};

fn claim(name: &str) -> String {
    format!("[data-key='PersistentVolumeClaim/default/data-{name}-0']")
}

fn volume_on(node: &str, name: &str) -> String {
    format!("{} .volume{}", card(node), claim(name))
}

fn pod_on(node: &str, name: &str) -> String {
    format!("{} .pod[data-key^='Pod/default/{name}-']", card(node))
}

/// `moving` has a network disk, `local` a local volume, and `unheld` a network disk that no attacher holds.
/// `tied` has a network disk and a `nodeSelector`.
pub(super) fn move_or_wait(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let lab = small_lab("dashdisk", &[]);
    lab.trellis(&["cordon", "n3"]).ok();
    start(&lab, "local", None);
    lab.lab_command(&["storage", "network"]).ok();
    start(&lab, "unheld", None);
    let attachment = lab.trellis(&["get", "volumeattachments", "-o", "name"]).ok();
    let no_finalizer = json!({"metadata": {"finalizers": null}}).to_string();
    lab.trellis(&["patch", attachment.trim(), "--type=merge", "-p", &no_finalizer]).ok();
    start(&lab, "moving", None);
    start_tied_to_n2(&lab);
    lab.trellis(&["uncordon", "n3"]).ok();

    with_browser(&lab, |browser| {
        shows_each_volume(browser);
        browser.click(&button("n2", "kill"));
        browser.wait_for_text(&volume_on("n3", "moving"), "moved from n2");
        browser.wait_for_text(&format!("{}.ok", pod_on("n3", "moving")), "data-moving-0");
        browser.wait_for_text("#activity", "Volume data-moving-0 moves from n2 to n3");
        for name in ["local", "unheld"] {
            browser.wait_for_text(&pod_on("n2", name), "waits for its volume on n2");
            browser.wait_for_text("#activity", &format!("Volume data-{name}-0 stays on n2"));
        }
        browser.wait_for_text(&pod_on("n2", "tied"), "its nodeSelector or affinity allows no other node");
        all_give_one_reason(&lab, browser);
    })
}

fn start_tied_to_n2(lab: &OwnLab) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-tied-0"}, "spec": spec});
    let mut deployment = web::deployment("tied", 1);
    let pod = &mut deployment["spec"]["template"]["spec"];
    pod["nodeSelector"] = json!({"kubernetes.io/hostname": "n2"});
    pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-tied-0"}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    for object in [claim, deployment] {
        lab.api.apply(&object).unwrap();
    }
    lab.wait_ready("default", "app=tied", 1);
}

fn shows_each_volume(browser: &mut Browser) {
    for (name, mobility) in [("moving", "follows"), ("local", "local"), ("unheld", "stays"), ("tied", "tied")] {
        browser.wait_for_text(&format!("{}[data-mobility={mobility}]", volume_on("n2", name)), "32Mi");
        browser.wait_for_text(&pod_on("n2", name), &format!("data-{name}-0"));
    }
    browser.click(&volume_on("n2", "moving"));
    for fact in ["Size32Mi", "Classnetwork", "Noden2", "Follows its PodYes"] {
        browser.wait_for_text("[data-section=Volume]", fact);
    }
    let question = wipe_question(browser, "n2");
    assert!(question.contains("is lost:\n• claim default/data-local-0\n"), "{question}");
    let kept = "keep their data: default/data-moving-0, default/data-tied-0, and default/data-unheld-0.";
    assert!(question.contains(kept), "{question}");
    assert!(wipe_question(browser, "n1").contains("n1 is its only member"));
}

fn all_give_one_reason(lab: &OwnLab, browser: &mut Browser) {
    const REASON: &str = "nothing proves a detach";
    browser.click(&volume_on("n2", "unheld"));
    browser.wait_for_text("[data-section=Volume]", REASON);
    browser.click(&pod_on("n2", "unheld"));
    for section in ["Why", "Events"] {
        browser.wait_for_text(&format!("[data-section={section}]"), REASON);
    }
    assert!(lab.trellis(&["why", "pod/unheld-0"]).stdout.contains(REASON));
}
