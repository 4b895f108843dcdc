//! `trellis check` on a generated folder of applications, without a cluster.

use std::{fs, path::Path, process::Command, time::Instant};

use serde_json::Value;

use crate::{
    Bench, Error, Result,
    report::{Aim, Figure},
};

const APPLICATIONS: usize = 1000;
const ROUNDS: usize = 5;
/// Five objects. The Deployment needs a device, so that the report has findings to print.
const APPLICATION: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata:
  name: NAME
  labels: {app: NAME}
spec:
  replicas: 2
  selector:
    matchLabels: {app: NAME}
  template:
    metadata:
      labels: {app: NAME}
    spec:
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      containers:
      - name: app
        image: registry.example/NAME:1.0
        ports:
        - {name: http, containerPort: 8080}
        envFrom:
        - configMapRef: {name: NAME}
        readinessProbe:
          httpGet: {path: /ready, port: http}
        resources:
          requests: {cpu: 100m, memory: 64Mi}
          limits: {memory: 256Mi, example.com/zigbee: 1}
        volumeMounts:
        - {name: data, mountPath: /data}
      volumes:
      - name: data
        persistentVolumeClaim: {claimName: NAME}
---
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec:
  selector: {app: NAME}
  ports:
  - {name: http, port: 80, targetPort: http}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: NAME}
data: {LOG_LEVEL: info, TZ: Europe/Berlin}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: NAME}
spec:
  podSelector:
    matchLabels: {app: NAME}
  ingress:
  - from:
    - ipBlock: {cidr: 192.168.0.0/16}
";

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let folder = std::env::temp_dir().join(format!("trellis-bench-check-{}", std::process::id()));
    let what = folder.display().to_string();
    fs::create_dir(&folder).map_err(Error::io(what.clone()))?;
    let samples = measure(&bench.lab.bin_dir().join("trellis"), &folder, bench.rounds(ROUNDS));
    fs::remove_dir_all(&folder).map_err(Error::io(what))?;
    bench.report.add(Figure::limit("trellis check, 5,000 objects in 1,000 files", "s", samples?, Aim::AtMost(2.0)));
    Ok(())
}

fn measure(trellis: &Path, folder: &Path, rounds: usize) -> Result<Vec<f64>> {
    for i in 0..APPLICATIONS {
        let file = folder.join(format!("app-{i}.yaml"));
        let manifests = APPLICATION.replace("NAME", &format!("app-{i}"));
        fs::write(&file, manifests).map_err(Error::io(file.display().to_string()))?;
    }
    let mut command = Command::new(trellis);
    command.args(["check", "--offline", "--fail-on", "cannot-run", "-o", "json", "-f"]).arg(folder);
    let mut samples = Vec::new();
    for _ in 0..rounds {
        let start = Instant::now();
        let output = command.output().map_err(Error::io("run trellis check"))?;
        samples.push(start.elapsed().as_secs_f64());
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let summary = &report["summary"];
        if summary["workloads"]["needsStep"] != APPLICATIONS || summary["otherObjects"]["unchanged"] != 4 * APPLICATIONS
        {
            let why = format!("unexpected summary {summary}: {}", String::from_utf8_lossy(&output.stderr));
            return Err(Error::Format { what: "trellis check".to_owned(), why });
        }
    }
    Ok(samples)
}
