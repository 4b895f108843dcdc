//! A volume's move between two workers, compared with `tar | tar` between the same two.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use trellis_model::Resource;
use trellis_proto::api::MoveVolumeRequest;
use trellis_proto::api::volumes_client::VolumesClient;

use super::input::{Directory, Input};
use crate::{
    Bench, Error, Result,
    api::pods,
    backend::{Backend, Namespaces},
    memory,
    report::{Aim, Figure},
    wait, workload,
};

const CLAIM: &str = "bench-move";
const MIB: u32 = 1024;
pub(crate) const VOLUMES: &str = "/var/lib/trellis/node-agent/persistent-volumes";
const SCRATCH: &str = "/var/lib/trellis/node-agent/bench-tar";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const STALE_COPIES: &str = "trellis.dev/stale-copies";
const PORT: u16 = 9099;
const ROUNDS: usize = 3;
const LIMIT: Duration = Duration::from_secs(300);

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let lab = bench.lab;
    let [.., one, other] = lab.topology().nodes.as_slice() else {
        return Err(Error::Topology("two nodes are needed".to_owned()));
    };
    let (mut source, mut target) = (one, other);
    let volume = provision(bench, &source.name)?;
    let path = format!("{VOLUMES}/{volume}");
    for input in Input::both(MIB) {
        let checksum = input.create(&Directory { lab, node: &source.name, path: &path })?;
        if input != Input::SmallFiles {
            // Sampling costs CPU, so this move is not timed. It is the first, so no buffer has been allocated yet.
            let before = memory::baseline(lab)?;
            let mut peak = before;
            move_to(bench, &volume, &target.name, || peak = peak.max(memory::of_daemons(lab)))?;
            std::mem::swap(&mut source, &mut target);
            let name = "extra PSS of all members and agents in a move";
            bench.report.add(Figure::limit(name, "MB", vec![peak - before], Aim::AtMost(50.0)));
        }
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for round in 1..=bench.rounds(ROUNDS) {
            bench.progress.now(&format!("moving {input}, round {round} of {}", bench.rounds(ROUNDS)));
            theirs.push(tar(lab, &volume, &source.name, (&target.name, &target.address.to_string()))?);
            ours.push(move_to(bench, &volume, &target.name, || ())?);
            Directory { lab, node: &target.name, path: &path }.verify(&checksum)?;
            let scratch = Directory { lab, node: &target.name, path: SCRATCH };
            scratch.verify(&checksum)?;
            input.discard(&scratch)?;
            std::mem::swap(&mut source, &mut target);
        }
        let name = format!("move of a volume with {input}");
        bench.report.add(Figure::beside(name, "s", ours, "tar | tar, sync", theirs, Aim::RatioAtMost(1.5)).paired());
        Directory { lab, node: &source.name, path: &path }.clear()?;
    }
    for node in [one, other] {
        shell(lab, &node.name, &format!("mkdir -p {SCRATCH}"))?;
        Directory { lab, node: &node.name, path: SCRATCH }.clear()?;
    }
    bench.api.remove(Resource::PersistentVolumeClaim, "default", CLAIM, None)
}

/// Returns the name of a volume on `node` that no Pod uses any more.
fn provision(bench: &Bench<'_>, node: &str) -> Result<String> {
    bench.api.apply(&claim_for_pod(bench, CLAIM, "2Gi", node)?)?;
    wait_for(bench, (Resource::Pod, "default", CLAIM), |pod| pod["status"]["phase"] == "Running")?;
    pods::remove_all(bench.api)?;
    volume_of(bench, CLAIM)
}

/// Creates the claim `name`, and returns the manifest of a Pod on `node` that mounts it.
pub(crate) fn claim_for_pod(bench: &Bench<'_>, name: &str, size: &str, node: &str) -> Result<Value> {
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    bench.api.apply(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": name, "namespace": "default" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": size } } },
    }))?;
    let mut pod = pods::pod(name, &json!({ "kubernetes.io/hostname": node }));
    pod["spec"]["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": name } }]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    Ok(pod)
}

pub(crate) fn volume_of(bench: &Bench<'_>, claim: &str) -> Result<String> {
    let claims = bench.api.objects(Resource::PersistentVolumeClaim, "default");
    let claim = bench.api.wait(claims.get_opt(claim))?.unwrap_or_default();
    Ok(claim["spec"]["volumeName"].as_str().unwrap_or_default().to_owned())
}

/// Seconds from the request to the commit. Also waits until the source has deleted its copy.
fn move_to(bench: &Bench<'_>, volume: &str, node: &str, mut sample: impl FnMut()) -> Result<f64> {
    let request = MoveVolumeRequest { volume: volume.to_owned(), node: node.to_owned(), ..Default::default() };
    let start = Instant::now();
    let call = async { VolumesClient::new(bench.api.connection().for_bulk().chan()).r#move(request).await };
    let started = bench.api.runtime().block_on(call);
    started.map_err(|error| Error::Format { what: "starting a move".to_owned(), why: error.message().to_owned() })?;
    let key = (Resource::PersistentVolume, "", volume);
    wait_for(bench, key, |volume| {
        sample();
        volume["metadata"]["annotations"][SELECTED_NODE] == node
    })?;
    let seconds = start.elapsed().as_secs_f64();
    wait_for(bench, key, |volume| volume["metadata"]["annotations"][STALE_COPIES].is_null())?;
    Ok(seconds)
}

/// Both ends of tar use the socket directly, with 256 KiB records. Like a move, it copies exact times and extended
/// attributes, and syncs. The copy stays in [`SCRATCH`].
fn tar(lab: &Namespaces, volume: &str, source: &str, (target, address): (&str, &str)) -> Result<f64> {
    shell(lab, target, &format!("mkdir -p {SCRATCH} && sync -f {SCRATCH}"))?;
    let receive = format!(
        "timeout 300 busybox nc -l -p {PORT} -e sh -c 'exec /bin/tar --xattrs --numeric-owner -B -b 512 -xf - -C {SCRATCH}' && sync -f {SCRATCH}"
    );
    let send = format!(
        "tar --format=posix --xattrs --numeric-owner -b 512 -cf - -C {VOLUMES}/{volume} . > /dev/tcp/{address}/{PORT}"
    );
    let listening = format!("grep -qs ':{PORT:04X} .* 0A ' /proc/net/tcp /proc/net/tcp6");
    std::thread::scope(|scope| {
        let receiver = scope.spawn(|| shell(lab, target, &receive));
        wait::until_true("tar to listen", LIMIT, || receiver.is_finished() || shell(lab, target, &listening).is_ok())?;
        let start = Instant::now();
        let sent = shell(lab, source, &send);
        receiver.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        sent.map(|()| start.elapsed().as_secs_f64())
    })
}

pub(crate) fn shell(lab: &Namespaces, node: &str, script: &str) -> Result<()> {
    let output = lab.run(node, &["bash", "-c", script], &BTreeMap::new())?;
    if output.code == 0 { Ok(()) } else { Err(Error::format(format!("`{script}` on {node}"), output.stderr)) }
}

pub(crate) fn wait_for(
    bench: &Bench<'_>,
    (kind, namespace, name): (Resource, &str, &str),
    mut holds: impl FnMut(&Value) -> bool,
) -> Result<()> {
    wait::until(&format!("{kind} {name}"), LIMIT, || {
        let objects = bench.api.objects(kind, namespace);
        let object = bench.api.wait(objects.get_opt(name)).map_err(|e| e.to_string())?.unwrap_or_default();
        if holds(&object) { Ok(()) } else { Err(object["metadata"]["annotations"].to_string()) }
    })
}
