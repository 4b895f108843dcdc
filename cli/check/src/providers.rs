//! What the input's charts are known to install. Nothing needs to be done about such a definition, class or driver,
//! even though no manifest shows it. Storage drivers that have never run on Trellis are left out, and so remain a step.

use crate::charts::{Chart, Coverage};

/// API groups, classes and CSI drivers, with the charts that provide them. A group includes its subgroups.
type Table = &'static [(&'static str, &'static [&'static str])];

/// Created by a running program, and so never in the chart's output.
const AT_RUN_TIME: Table = &[
    ("toolkit.fluxcd.io", &["flux-operator", "flux-instance"]),
    ("longhorn", &["longhorn"]),
    ("driver.longhorn.io", &["longhorn"]),
];
const IN_TEMPLATES: Table = &[
    ("argoproj.io", &["argo-cd"]),
    ("bitnami.com", &["sealed-secrets"]),
    ("ceph.rook.io", &["rook-ceph"]),
    ("cert-manager.io", &["cert-manager"]),
    ("external-secrets.io", &["external-secrets"]),
    ("externaldns.k8s.io", &["external-dns"]),
    ("fluxcd.controlplane.io", &["flux-operator"]),
    ("gateway.envoyproxy.io", &["gateway-helm"]),
    ("gateway.networking.k8s.io", &["gateway-helm"]),
    ("grafana.integreatly.org", &["grafana-operator"]),
    ("istio.io", &["istiod"]),
    ("k8s.elastic.co", &["eck-operator"]),
    ("kafka.strimzi.io", &["strimzi-kafka-operator"]),
    ("keda.sh", &["keda"]),
    ("kyverno.io", &["kyverno"]),
    ("longhorn.io", &["longhorn"]),
    ("metallb.io", &["metallb"]),
    ("monitoring.coreos.com", &["kube-prometheus-stack", "prometheus-operator-crds"]),
    ("nfd.k8s-sigs.io", &["node-feature-discovery"]),
    ("nfs-client", &["nfs-subdir-external-provisioner"]),
    ("nfs.csi.k8s.io", &["csi-driver-nfs"]),
    ("nginx", &["ingress-nginx"]),
    ("postgresql.cnpg.io", &["cloudnative-pg"]),
    ("snapshot.storage.k8s.io", &["snapshot-controller"]),
    ("toolkit.fluxcd.io", &["flux2"]),
    ("traefik", &["traefik"]),
    ("traefik.io", &["traefik"]),
    ("velero.io", &["velero"]),
    ("volsync.backube", &["volsync"]),
];

/// Each name that is provided, with its chart.
#[derive(Default)]
pub(crate) struct Providers(Vec<(&'static str, &'static str)>);

impl Providers {
    pub fn add(&mut self, chart: &Chart) {
        let unseen: Table = if chart.coverage == Coverage::Complete { &[] } else { IN_TEMPLATES };
        for (name, charts) in AT_RUN_TIME.iter().chain(unseen) {
            let provider = charts.iter().find(|known| **known == chart.name).filter(|_| self.of(name).is_none());
            self.0.extend(provider.map(|chart| (*name, *chart)));
        }
    }

    pub fn of(&self, name: &str) -> Option<&'static str> {
        let covers = |known: &str| name.strip_suffix(known).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        self.0.iter().find(|(known, _)| covers(known)).map(|(_, chart)| *chart)
    }
}
