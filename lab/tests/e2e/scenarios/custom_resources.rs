//! A kube-rs controller for the example's custom resource.

use std::{sync::Arc, time::Duration};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, Config, Resource as _, ResourceExt as _,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams},
    config::{KubeConfigOptions, Kubeconfig},
    runtime::{Controller, controller::Action, watcher},
};
use serde_json::json;
use trellis_lab_core::{backend::Backend, base::wait};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    internet::repository,
};

struct Context {
    kind: ApiResource,
    websites: Api<DynamicObject>,
    config_maps: Api<ConfigMap>,
}

/// Keeps an owned ConfigMap for each Website, and reports its size in the status.
async fn reconcile(website: Arc<DynamicObject>, context: Arc<Context>) -> Result<Action, kube::Error> {
    let (name, servers) = (website.name_any(), &website.data["spec"]["servers"]);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"servers": servers.to_string()},
        "metadata": {"name": name, "ownerReferences": [website.controller_owner_ref(&context.kind)]}});
    context.config_maps.patch(&name, &PatchParams::apply("website-controller").force(), &Patch::Apply(map)).await?;
    let status = Patch::Merge(json!({"status": {"servers": servers}}));
    context.websites.patch_status(&name, &PatchParams::default(), &status).await?;
    // No periodic requeue: only the watches can trigger the next reconcile.
    Ok(Action::await_change())
}

async fn run_controller(kubeconfig: String) {
    let kubeconfig: Kubeconfig = serde_json::from_str(&kubeconfig).unwrap();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.unwrap();
    config.proxy_url = None;
    let client = Client::try_from(config).unwrap();
    let kind = GroupVersionKind::gvk("example.com", "v1", "Website");
    let (kind, _) = kube::discovery::pinned_kind(&client, &kind).await.unwrap();
    let websites = Api::namespaced_with(client.clone(), "default", &kind);
    let config_maps = Api::namespaced(client, "default");
    let controller = Controller::new_with(websites.clone(), watcher::Config::default(), kind.clone())
        .owns(config_maps.clone(), watcher::Config::default());
    let retry = |_, _: &kube::Error, _| Action::requeue(Duration::from_millis(200));
    let results = controller.run(reconcile, retry, Arc::new(Context { kind, websites, config_maps }));
    results.for_each(|result| async move { drop(result.map_err(|error| eprintln!("  controller: {error}"))) }).await;
}

/// Runs `trellis ARGS` until it succeeds and prints `expected`.
#[track_caller]
fn eventually(cluster: &Cluster, args: &str, expected: &str) {
    let words: Vec<&str> = args.split(' ').collect();
    let done = wait::until(args, LIMIT, || match cluster.trellis(&words) {
        ran if ran.code == 0 && ran.stdout.trim() == expected => Ok(()),
        ran => Err(format!("{ran:?}")),
    });
    done.unwrap_or_else(|error| panic!("{error}"));
}

#[track_caller]
fn scale_and_wait(cluster: &Cluster, servers: &str) {
    eventually(cluster, &format!("scale site/blog --replicas={servers}"), "website.example.com/blog scaled");
    eventually(cluster, "get website blog -o jsonpath={.status.servers}", servers);
    eventually(cluster, "get configmap blog -o jsonpath={.data.servers}", servers);
}

pub fn controller(cluster: &mut Cluster) -> Outcome {
    let example = |file: &str| repository().join("examples/custom-resource").join(file).display().to_string();
    cluster.trellis(&["apply", "-f", &example("definition.yaml")]).ok();
    cluster.trellis(&["wait", "--for=condition=Established", "crd/websites.example.com"]).ok();
    cluster.trellis(&["apply", "-f", &example("website.yaml")]).ok();
    let table = cluster.trellis(&["get", "websites", "--field-selector", "spec.tier=free"]).ok();
    assert!(
        table.split_whitespace().take(7).eq("NAME DOMAIN SERVERS AGE blog blog.example.com 1".split(' ')),
        "{table}"
    );
    let refused = cluster.trellis(&["scale", "website/blog", "--replicas=9"]);
    assert!(refused.code != 0 && refused.stderr.contains("the free tier has at most 3 servers"), "{refused:?}");

    trellis_proto::tls::install_crypto();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.spawn(run_controller(cluster.trellis(&["config", "kubeconfig", "-o", "json"]).ok()));
    scale_and_wait(cluster, "2");

    let victim = super::faults::leader(cluster);
    cluster.lab.kill(&victim).unwrap();
    scale_and_wait(cluster, "3");
    cluster.trellis(&["delete", "configmap", "blog", "--wait=false"]).ok();
    eventually(cluster, "get configmap blog -o jsonpath={.data.servers}", "3");

    // The new leader deletes the Website with its definition, and then the ConfigMap with its owner.
    cluster.trellis(&["delete", "crd", "websites.example.com"]).ok();
    eventually(cluster, "get configmaps --field-selector metadata.name=blog -o name", "");
    drop(runtime);
    cluster.start(&victim);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
