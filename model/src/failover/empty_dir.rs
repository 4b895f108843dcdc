//! Tells an application's data in an `emptyDir` from scratch space. In doubt it is data: the Pod then waits for its
//! node, as it does under Kubernetes.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, PodSpec, Volume, VolumeMount};

use crate::host_data;

/// A path with one of these components is scratch space.
const SCRATCH_DIRECTORIES: &[&str] = &["istio", "log", "logs", "pids", "run", "sock", "socket", "sockets"];
/// So is one with a component such as `.cache` or `nginx-tmp`.
const SCRATCH_WORDS: &[&str] = &["cache", "caches", "scratch", "temp", "tmp"];
const SCRATCH_EXTENSIONS: &[&str] = &["log", "pid", "sock"];
/// These put files at a path that they are given. An unknown program may instead create a database there.
const COPYING_PROGRAMS: &[&str] = &["cp", "curl", "git", "mv", "rsync", "tar", "tee", "unzip", "wget"];

pub(super) fn holds_data(spec: &PodSpec) -> bool {
    let volumes = spec.volumes.as_deref().unwrap_or_default();
    // Its data is on the claim.
    if volumes.iter().any(|volume| volume.persistent_volume_claim.is_some()) {
        return false;
    }
    volumes.iter().any(|volume| ends_with_pod(volume) && is_used_for_data(spec, volume) && !is_refilled(spec, volume))
}

/// Whether it is on a disk, and is deleted with its Pod.
fn ends_with_pod(volume: &Volume) -> bool {
    match &volume.empty_dir {
        Some(source) => source.medium.as_deref().unwrap_or_default().is_empty(),
        None => volume.ephemeral.is_some(),
    }
}

fn is_used_for_data(spec: &PodSpec, volume: &Volume) -> bool {
    let mut mounts = spec.containers.iter().flat_map(|container| writable_mounts(container, volume));
    mounts.any(|mount| !is_scratch(Path::new(&mount.mount_path)))
}

/// Whether an init container would fill it again in a replacement. A sidecar may only read or ship the data.
fn is_refilled(spec: &PodSpec, volume: &Volume) -> bool {
    spec.init_containers.iter().flatten().any(|container| {
        let is_sidecar = container.restart_policy.as_deref() == Some("Always");
        !is_sidecar && writable_mounts(container, volume).any(|mount| fills(container, &mount.mount_path))
    })
}

fn writable_mounts<'a>(container: &'a Container, volume: &'a Volume) -> impl Iterator<Item = &'a VolumeMount> {
    let mounts = container.volume_mounts.iter().flatten();
    mounts.filter(|mount| mount.name == volume.name && mount.read_only != Some(true))
}

/// Whether one of the container's commands copies or redirects something into that directory.
fn fills(container: &Container, directory: &str) -> bool {
    let arguments: Vec<&str> = container.command.iter().chain(&container.args).flatten().map(String::as_str).collect();
    let is_inside = |word: &str| Path::new(word).starts_with(directory);
    let is_copier = |word: &str| word.rsplit('/').next().is_some_and(|name| COPYING_PROGRAMS.contains(&name));
    arguments.join(" ").split([';', '&', '|', '\n']).any(|command| {
        let copies = words(command).any(is_copier) && words(command).any(is_inside);
        let mut redirections = command.split('>').skip(1).filter_map(|target| words(target).next());
        copies || redirections.any(is_inside)
    })
}

fn words(command: &str) -> impl Iterator<Item = &str> {
    command.split([' ', '\t', '"', '\'', '=']).filter(|word| !word.is_empty())
}

fn is_scratch(path: &Path) -> bool {
    let is_scratch_name = |name: &str| {
        SCRATCH_DIRECTORIES.contains(&name) || name.split(['-', '_', '.']).any(|word| SCRATCH_WORDS.contains(&word))
    };
    let extension = path.extension().and_then(|extension| extension.to_str());
    host_data::is_system_path(path)
        || extension.is_some_and(|extension| SCRATCH_EXTENSIONS.contains(&extension))
        || path.iter().filter_map(|name| name.to_str()).any(is_scratch_name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::merge;

    fn holds(path: &str, patch: &Value) -> serde_json::Result<bool> {
        let mut spec = json!({"volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": path}]}]});
        merge::rfc7386(&mut spec, patch);
        Ok(holds_data(&serde_json::from_value(spec)?))
    }

    #[test]
    fn temporary_files_caches_logs_and_sockets_are_no_data() -> serde_json::Result<()> {
        for path in ["/data", "/var/lib/mysql", "/bitnami/postgresql", "/var/logbook", "/kafka-logs", "/templates"] {
            assert!(holds(path, &json!({}))?, "{path}");
        }
        let system = ["/tmp", "/var/tmp/", "/var/cache/nginx", "/var/log/app", "/var/run", "/dev/shm"];
        let own = ["/opt/nginx/logs", "/home/app/.cache", "/nginx-tmp", "/scratch", "/srv/php.sock"];
        for path in system.into_iter().chain(own) {
            assert!(!holds(path, &json!({}))?, "{path}");
        }
        Ok(())
    }

    #[test]
    fn only_what_the_application_alone_writes_to_a_disk_is_data() -> serde_json::Result<()> {
        let init = |script: &str, restart_policy: Option<&str>| {
            json!({"initContainers": [{"name": "i", "command": ["sh", "-c", script], "restartPolicy": restart_policy,
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]})
        };
        let read_only = json!({"name": "v", "mountPath": "/data", "readOnly": true});
        let claim = json!({"name": "db", "persistentVolumeClaim": {"claimName": "db"}});
        for (patch, expected) in [
            (json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]}), false),
            (json!({"volumes": [{"name": "v", "emptyDir": {}}, claim]}), false),
            (json!({"volumes": [{"name": "v", "ephemeral": {}}]}), true),
            (json!({"containers": [{"name": "c", "volumeMounts": [read_only]}]}), false),
            (init("/app/render >\"/v/index.html\"", None), false),
            (init("/usr/bin/wget --output-document=/v/index.html http://site", None), false),
            (init("initdb -D /v", None), true),
            (init("rm -rf /v/lost+found", None), true),
            (init("echo fixing /v >/dev/stderr; cp /a /var/a; chown -R 1000 /v", None), true),
            (init("until wget -q http://db; do sleep 1; done; mkdir /v/db", None), true),
            (init("cp -r /site /v && chmod -R a+r /v", None), false),
            (init("mkdir -p /v/db && /bin/chown -R 1001 /v", None), true),
            (init("cp /v/log /archive", Some("Always")), true),
        ] {
            assert_eq!(holds("/data", &patch)?, expected, "{patch}");
        }
        Ok(())
    }
}
