//! kubectl's verbs against a real cluster: manifests, `set`, `replace`, Services, `cp` and attach.

use std::fs;

use trellis_lab_core::cluster::workload::web;

use super::streams::{http_through, port_forward};
use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::Outcome,
    pty::Pty,
};

/// Runs a command line whose arguments contain no spaces.
fn typed(cluster: &Cluster, line: &str) -> Ran {
    cluster.trellis(&line.split(' ').collect::<Vec<_>>())
}

pub fn manifests_and_services(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let ok = |line: &str| typed(cluster, line).ok();
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();

    // Pipelined writes are reported in order, and the later of two writes to one object wins.
    let map = |i: usize, value: &str| {
        format!(
            "--- {{apiVersion: v1, kind: ConfigMap, metadata: {{name: m{i}, namespace: bulk}}, data: {{k: {value}}}}}\n"
        )
    };
    let maps: String = (0..200).map(|i| map(i, "first")).collect();
    let namespace = "--- {apiVersion: v1, kind: Namespace, metadata: {name: bulk}}\n";
    let created: String = (0..200).map(|i| format!("configmap/m{i} created\n")).collect();
    fs::write(format!("{dir}/bulk.yaml"), format!("{maps}{}{namespace}", map(199, "second"))).unwrap();
    assert_eq!(
        ok(&format!("apply -f {dir}/bulk.yaml")),
        format!("namespace/bulk created\n{created}configmap/m199 configured\n")
    );
    assert_eq!(ok("-n bulk get cm m199 -o jsonpath={..k}"), "second");
    fs::write(format!("{dir}/one.yaml"), map(0, "third")).unwrap();
    assert_eq!(ok(&format!("replace -f {dir}/one.yaml")), "configmap/m0 replaced\n");
    assert_eq!(ok(&format!("replace --force -f {dir}/one.yaml")), "configmap \"m0\" deleted\nconfigmap/m0 replaced\n");
    assert_eq!(ok("-n bulk create serviceaccount robot"), "serviceaccount/robot created\n");
    ok("delete namespace bulk");

    cluster.apply("web.json", &web::deployment("web", 1).to_string());
    ok("rollout status deploy/web --timeout=60s");
    assert_eq!(ok("expose deploy/web --port=80 --target-port=http"), "service/web exposed\n");
    assert!(ok("get all -L app").contains("service/web "));
    assert!(ok("logs service/web").starts_with("serving as web-"));
    let pod = ok("exec service/web -- hostname").trim().to_owned();
    let (_forward, port) = port_forward(cluster, "service/web", 80);
    assert!(http_through(port).contains(&pod));
    assert!(ok("describe service web").contains("http/TCP"));

    fs::create_dir(format!("{dir}/site")).unwrap();
    fs::write(format!("{dir}/site/page"), "x").unwrap();
    ok(&format!("cp {dir}/site/. {pod}:/www"));
    ok(&format!("cp {pod}:/www {dir}"));
    ok(&format!("cp {pod}:/www/page {dir}/new/copy"));
    assert_eq!(["page", "new/copy"].map(|name| fs::read_to_string(format!("{dir}/{name}")).unwrap()), ["x", "x"]);

    assert_eq!(ok("set env deploy/web MODE=fast"), "deployment.apps/web env updated\n");
    ok("rollout status deploy/web --timeout=60s");
    assert!(ok("rollout history deploy/web --revision=2").contains("value: fast"));
    assert!(!ok("rollout history deploy/web --revision=1").contains("MODE"));
    assert!(ok("set resources deploy/web --limits=memory=48Mi --dry-run=server -o yaml").contains("memory: 48Mi"));
    assert!(ok("cluster-info").starts_with("Trellis control plane is running at "));
    ok("delete service web");
    Outcome::Passed
}

pub fn attach(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let image = web::IMAGE;
    let command = |line: &str| cluster.trellis_command(&line.split(' ').collect::<Vec<_>>());
    let piped = |line: &str, input: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), input).unwrap();
        run(command(line).stdin(file.reopen().unwrap()), LIMIT * 2)
    };

    // The command is the container's own: the Pod ends with it and has its log.
    assert_eq!(piped(&format!("run quick -i --image={image} --restart=Never --command -- echo ok"), "").ok(), "ok\n");
    cluster.wait_pod("quick", "succeeds", |pod| pod["status"]["phase"] == "Succeeded");
    assert_eq!(typed(cluster, "logs quick").ok(), "ok\n");

    // More than the pipes on the way hold, then end of file.
    let input = "0123456789abcde\n".repeat(200_000);
    let echoed = piped(&format!("run copy -i --rm --image={image} --restart=Never --command -- cat"), &input).ok();
    assert!(echoed == input, "{} of {} bytes came back", echoed.len(), input.len());

    // Without stdinOnce the shell outlives each client.
    typed(
        cluster,
        &format!("run shell -i --attach=false --leave-stdin-open --image={image} --restart=Never --command -- sh"),
    )
    .ok();
    typed(cluster, "wait --for=condition=Ready pod/shell --timeout=60s").ok();
    piped("attach -i shell", "code=7\n").ok();
    let mut client = Pty::spawn(&command("attach -i shell"), 24, 80);
    client.type_in("echo is$code >&2; exit $code\r");
    client.expect("is7");
    assert_eq!(client.end(), 7);

    let mut pty = Pty::spawn(&command(&format!("run tty -it --rm --image={image} --command -- sh")), 40, 120);
    pty.expect("$ ");
    pty.type_in("until busybox stty size | grep -q '40 120'; do :; done; echo re''sized; exit 3\r");
    pty.expect("resized");
    assert_eq!(pty.end(), 3);
    Outcome::Passed
}
