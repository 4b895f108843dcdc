//! What the page says about a node's data before and after a wipe.

use serde_json::{Value, json};

use super::{button, card, in_panel, open_node, shell_pod, wipe_question, with_browser};
use crate::{
    browser::Browser,
    cluster::Cluster,
    harness::Outcome,
    own_lab::{OwnLab, until},
    scenarios::network_disks::small_lab,
};

const ERASED: &str = "data was erased with the disk of n2";

pub(super) fn names_and_shows_losses(_: &mut Cluster) -> Outcome {
    let lab = small_lab("dashwipe", &[]);
    for name in ["db", "retained", "trashed"] {
        lab.start_with_volume(name, "n2", None);
        lab.in_pod(&format!("{name}-0"), "echo text > /data/note");
    }
    let retained = delete_two_claims(&lab);
    add_host_paths(&lab);

    with_browser(&lab, |browser| {
        let retained_row = format!("{} .volume[data-key='PersistentVolume//{retained}']", card("n2"));
        browser.wait_for_text(&retained_row, "Released");
        let known_to_the_cluster = [
            "claim default/data-db-0".to_owned(),
            format!("volume {retained}"),
            "claim default/idle".to_owned(),
            "the hostPath /srv/inline of Pod default/inline".to_owned(),
        ];
        let question = wipe_question(browser, "n2");
        assert!(known_to_the_cluster.iter().all(|item| question.contains(item)), "{question}");
        assert!(question.contains("claim default/data-trashed-0 in the trash"), "{question}");
        assert!(!question.contains("not fully searched"), "{question}");
        assert!(wipe_question(browser, "n3").contains("No data was found"));

        lab.lab_command(&["kill", "n2"]).ok();
        browser.wait_for_text("#activity", "Lab: n2 is off");
        let question = wipe_question(browser, "n2");
        assert!(known_to_the_cluster.iter().all(|item| question.contains(item)), "{question}");
        assert!(question.contains("n2 is not running"), "{question}");

        browser.evaluate("window.confirm = () => true");
        browser.click(&in_panel("wipe"));
        browser.wait_for_text(&retained_row, ERASED);
        shows_losses(browser);
        browser.click(&button("n2", "start"));
        browser.wait_for(&format!("{}.ok:not(.down)", card("n2")));
        shows_losses(browser);
        let lines = browser.evaluate("[...activity.querySelectorAll('.label')].map((line) => line.textContent)");
        let all = lines.as_array().unwrap().iter().filter_map(Value::as_str);
        let of_the_lab: Vec<&str> = all.filter(|line| line.starts_with("Lab:")).rev().collect();
        assert_eq!(of_the_lab, ["Lab: n2 is off", "Lab: n2 is off, and its disk is wiped", "Lab: n2 is running"]);

        open_node(browser, "n2");
        browser.wait_for_text("[data-section=Volumes]", ERASED);
    })
}

/// Returns the name of the volume that is retained. The other goes to the trash.
fn delete_two_claims(lab: &OwnLab) -> String {
    let claim = lab.api.get("PersistentVolumeClaim", "default", "data-retained-0").unwrap().unwrap();
    let volume = claim["spec"]["volumeName"].as_str().unwrap();
    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    lab.api.patch("PersistentVolume", "", volume, &retain).unwrap();
    lab.trellis(&["delete", "statefulset/retained", "statefulset/trashed"]).ok();
    lab.trellis(&["delete", "pvc/data-retained-0", "pvc/data-trashed-0"]).ok();
    until("the volume in the trash", || {
        let listing = lab.trellis(&["volume", "trash"]).stdout;
        if listing.contains("data-trashed-0") { Ok(()) } else { Err(listing) }
    });
    volume.to_owned()
}

/// The claim `idle` has a `hostPath` volume and no Pod. The Pod `inline` has a `hostPath` of its own.
fn add_host_paths(lab: &OwnLab) {
    lab.on_node("n2", "for name in idle inline; do mkdir -p /srv/$name; echo text > /srv/$name/note; done");
    let size = json!({"storage": "8Mi"});
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "idle"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": size,
        "hostPath": {"path": "/srv/idle", "type": "DirectoryOrCreate"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "idle"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": "idle",
        "resources": {"requests": size}}});
    let mut pod = shell_pod("inline", "sleep 3600");
    pod["spec"]["nodeName"] = "n2".into();
    pod["spec"]["volumes"] = json!([{"name": "data", "hostPath": {"path": "/srv/inline"}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    for object in [volume, claim, pod] {
        lab.api.apply(&object).unwrap();
    }
    lab.wait_ready("default", "app=inline", 1);
    until("the claim to be bound", || {
        let volume = lab.api.get("PersistentVolume", "", "idle").unwrap().unwrap();
        if volume["status"]["phase"] == "Bound" { Ok(()) } else { Err(volume.to_string()) }
    });
}

fn shows_losses(browser: &mut Browser) {
    for name in ["data-db-0", "idle"] {
        let claim = format!("[data-key='PersistentVolumeClaim/default/{name}']");
        browser.wait_for_text(&format!("#problems {claim}"), ERASED);
        browser.wait_for_text("#activity", &format!("Volume {name}: its {ERASED}"));
        browser.click(&format!("{} .volume.bad{claim}", card("n2")));
        browser.wait_for_text("#details .summary", "Data lost");
        browser.press("Escape");
    }
    assert_eq!(browser.evaluate("nodes.textContent.includes('waits for')"), false);
}
