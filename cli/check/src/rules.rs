//! The rules that need more than one manifest: the rest of the input, the cluster, or the result of validation. The
//! others are in the table that the API server shares.

use trellis_model::Resource;
use trellis_model::warnings::rules::Impact::{Blocker, Note, Step};
use trellis_model::warnings::rules::{K3S_ADDRESS, Rule};

macro_rules! rules {
    ($($id:ident = $name:literal, $impact:expr, $fix:literal;)*) => {
        $(pub(crate) const $id: Rule = Rule::new($name, $impact, $fix);)*
        #[cfg(test)]
        pub(crate) const ALL: &[Rule] = &[$($id),*];
    };
}

rules! {
    INVALID = "invalid", Blocker, "";
    UNSERVED_KIND = "unserved-kind", Blocker, "";
    MISSING_HANDLER = "missing-handler", Blocker, "remove runtimeClassName if the Pod needs no special runtime";
    UNMAPPED = "unmapped", Blocker, "change it, or remove hostUsers: false, which gives up that isolation";
    UNKNOWN_FIELD = "unknown-field", Step, "correct the field, or remove it if nothing depends on it; a volume without a source is temporary";
    DEFINITION = "custom-resource", Step, "install the add-on that defines it";
    DEVICE = "device", Step, "install the device plugin that offers it";
    NVIDIA = "nvidia", Step, "install NVIDIA's driver and container toolkit on the nodes, and run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`; this is tested with a mock driver, not with a real GPU";
    RUNTIME_CLASS = "runtime-class", Step, "create the RuntimeClass";
    NFS = "nfs", Step, "install mount.nfs on the nodes (Debian's nfs-common)";
    STORAGE_CLASS = "storage-class", Step, "install its provisioner, or copy the data to a new claim of the class local-path, which keeps it on one node only";
    CSI_DRIVER = "csi-driver", Step, "install the driver";
    MISSING_VOLUME = "missing-volume", Step, "create it, or copy the data to a new claim that a StorageClass provisions";
    NODE_LABEL = "node-label", Step, "label a node with `trellis label node`, and copy any local data there first";
    NODE_NAME = "node-name", Step, "name a node of this cluster, and copy any local data there";
    SCHEDULER = "scheduler", Step, "remove schedulerName, or install that scheduler";
    POD_SECURITY = "pod-security", Step, "change these fields, or the Namespace's label pod-security.kubernetes.io/enforce";
    NODE_PORT = "node-port", Step, "choose a port in that range, or use a Service of the type LoadBalancer";
    CLAIM_SOURCE = "claim-source", Step, "remove the field and load the data with `trellis volume import`, or use the class of a CSI driver";
    SYSCTL = "sysctl", Step, "allow it with the agent's --allowed-unsafe-sysctls or the setting allow-unsafe-sysctls";
    CHAINED_CNI = "chained-cni", Step, "set TRELLIS_CNI_PLUGINS=on in /etc/default/trellis on the nodes, and install the plugin";
    CLUSTER_IP = "cluster-ip", Step, "remove the address, or use its range: `trellis cluster init --service-cidr`, or a ServiceCIDR";
    BALANCER_ADDRESS = "load-balancer-address", Step, "include it in the cluster setting load-balancer-pool";
    BALANCER = "load-balancer", Step, "use the built-in load balancer with the setting load-balancer-pool, or install the other one and set builtin-load-balancer=false";
    INGRESS_CONTROLLER = "ingress-controller", Step, "install an ingress controller, such as Traefik";
    DNS_SERVER = "dns-server", Step, "name its Service kube-dns, and install it with `helm install --take-ownership`";
    MONITORING = "monitoring", Step, "add the values of examples/monitoring/kube-prometheus-stack-values.yaml";
    HOST_DATA = "host-data", Note, "copy the data to a claim, or tie the Pod to its node with a nodeSelector";
    UNVERIFIED = "unverified", Note, "";
}

/// Never reported as a finding: it lists its object as not checked.
pub(crate) const UNREAD: Rule = Rule::new("unread", Note, "");

/// The kinds whose objects could refute a finding of the rule.
pub(crate) fn evidence(rule: Rule) -> &'static [Resource] {
    match rule {
        NODE_LABEL | NODE_NAME | DEVICE | NVIDIA => &[Resource::Node],
        K3S_ADDRESS => &[Resource::Node, Resource::ServiceCIDR],
        CLUSTER_IP => &[Resource::ServiceCIDR],
        STORAGE_CLASS => &[Resource::StorageClass, Resource::PersistentVolume],
        MISSING_VOLUME => &[Resource::PersistentVolumeClaim, Resource::PersistentVolume],
        CSI_DRIVER => &[Resource::CSIDriver],
        RUNTIME_CLASS => &[Resource::RuntimeClass],
        INGRESS_CONTROLLER => &[Resource::IngressClass],
        _ => &[],
    }
}
