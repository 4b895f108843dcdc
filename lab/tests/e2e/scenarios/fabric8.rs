//! Runs `Fabric8.java`: Java's fabric8 client, with the kubeconfig that `trellis` writes.

use std::env;

use crate::{
    clients::{self, Home},
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::OwnLab,
};
use trellis_lab_core::{backend::Backend as _, cluster::workload::web};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("fabric8_works_and_keeps_its_informer_across_a_leader_kill", test).long()];

/// Where `scripts/need test-long` installs the client, below the home directory.
const JARS: &str = ".cache/trellis/fabric8-7.6";

fn test(_: &mut Cluster) -> Outcome {
    let jars = env::home_dir().unwrap_or_default().join(JARS);
    if clients::find("javac").is_err() || !jars.is_dir() {
        return Outcome::Skipped("a JDK or fabric8 is not installed (make test-long installs them)".to_owned());
    }
    let lab = OwnLab::up_with("java", &["--control-planes", "3", "--workers", "1"]);
    lab.import_web_image();
    lab.apply("web.json", &web::deployment("web", 1).to_string());
    let pod = lab.wait_ready("default", "app=web", 1).remove(0).name;

    let mut home = Home::new(&lab, &["java"]).unwrap();
    home.write("Fabric8.java", include_str!("Fabric8.java"));
    let java = format!("java -Duser.home=. -cp '{}/*'", jars.display());
    home.spawn(&format!("{java} Fabric8.java {pod} {} >output 2>&1", web::PORT));
    // The JVM needs much CPU time, so on a busy machine one deadline is too short for all steps.
    for step in ["compiled", "connected", "uploads work", "streams work"] {
        home.eventually("cat output", step);
    }

    lab.trellis(&["create", "configmap", "before"]).ok();
    home.eventually("cat output", "added before");
    // The informer's connection may be to any member, so each of them dies once. The first is the leader.
    let mut members: Vec<String> = lab.lab.topology().control_planes().map(|node| node.name.clone()).collect();
    let leader = super::faults::leader(&lab);
    members.sort_by_key(|member| *member != leader);
    for member in members {
        lab.lab.kill(&member).unwrap();
        lab.trellis(&["create", "configmap", &format!("without-{member}")]).ok();
        home.eventually("cat output", &format!("added without-{member}"));
        lab.start(&member);
    }
    Outcome::Passed
}
