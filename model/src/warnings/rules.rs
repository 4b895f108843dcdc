//! The rules that classify what a manifest asks for and Trellis does not provide. The API server returns each
//! [`Finding`] as a warning, and `trellis check` derives its verdicts from the same findings.

use std::fmt;

/// What a finding means for its object, from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Impact {
    /// The object works.
    Note,
    /// It works once the manifest or the cluster has been changed.
    Step,
    /// Trellis lacks what it needs.
    Blocker,
}

/// One kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rule {
    /// A stable identifier, such as `runtime-socket`.
    pub name: &'static str,
    /// The severity of its findings.
    pub impact: Impact,
    /// What to do about it; empty if there is no general advice.
    pub fix: &'static str,
}

impl Rule {
    /// See the fields.
    pub const fn new(name: &'static str, impact: Impact, fix: &'static str) -> Self {
        Self { name, impact, fix }
    }

    /// Whether its findings apply only to a cluster without IPv6.
    pub fn is_about_missing_ipv6(self) -> bool {
        self == IPV6 || self == IPV6_IGNORED
    }

    /// A finding of this rule. `field` is empty for the whole object.
    pub fn at(self, field: impl Into<String>, message: impl Into<String>) -> Finding {
        Finding { rule: self, field: field.into(), message: message.into() }
    }
}

/// A rule that applies to one field of an object. It displays as the server's warning.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// Its severity and advice.
    pub rule: Rule,
    /// `spec.volumes[0].hostPath.path`; empty for the whole object.
    pub field: String,
    /// What is wrong.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.field.as_str() {
            "" => f.write_str(&self.message),
            field => write!(f, "{field}: {}", self.message),
        }
    }
}

macro_rules! rules {
    ($($id:ident = $name:literal, $impact:ident, $fix:literal;)*) => {
        $(#[doc = concat!("The rule `", $name, "`.")] pub const $id: Rule = Rule::new($name, Impact::$impact, $fix);)*
        /// Every rule of this table.
        pub const ALL: &[Rule] = &[$($id),*];
    };
}

rules! {
    DEVICE_CLAIM = "device-claim", Blocker, "install the device's plugin, and request the device in resources.limits";
    RUNTIME_SOCKET = "runtime-socket", Blocker, "leave it out, or configure it to use the Kubernetes API or /var/log/pods";
    POD_NETWORK = "pod-network", Blocker, "leave it out; netd provides the Pod network, Services and NetworkPolicy";
    CNI_POLICY_FEATURE = "cni-policy-feature", Blocker, "allow addresses and ports with a NetworkPolicy, or use a proxy";
    IPV6 = "ipv6", Step, "run `trellis cluster settings set ipv6=auto`, or use IPv4";
    SCTP = "sctp", Blocker, "";
    BLOCK_VOLUME = "block-volume", Blocker, "if the application can use volumeMode: Filesystem, copy its data to a new volume of that mode; a driver may format the old one";
    VOLUME_TYPE = "volume-type", Blocker, "use a CSI driver, or a supported type of volume; copy any data that must last to a claim";
    HUGE_PAGES = "huge-pages", Blocker, "configure the application to run without huge pages";
    SECCOMP_PROFILE = "seccomp-profile", Blocker, "use the profile RuntimeDefault or Unconfined";
    WINDOWS = "windows", Blocker, "";
    CNI_POLICY = "cni-policy", Step, "rewrite it as a NetworkPolicy";
    CNI_ADDRESS_POOL = "cni-address-pool", Step, "run `trellis cluster settings set load-balancer-pool=RANGE` instead";
    COREDNS_CUSTOM = "coredns-custom", Step, "run CoreDNS behind the Service kube-dns, with these entries in its Corefile";
    HELM_CHART = "k3s-helm-chart", Step, "install the chart with `helm install`";
    DISTRIBUTION = "distribution", Step, "leave it out; `trellis cluster upgrade run` upgrades the nodes";
    DISTRIBUTION_PATH = "distribution-path", Step, "copy any data that the path holds, then change or remove it";
    BUILT_IN = "built-in", Step, "leave it out";
    KUBELET_DIRECTORY = "kubelet-directory", Step, "set Longhorn's chart value csi.kubeletRootDir to /var/lib/kubelet";
    NODE_ROLE = "node-role", Step, "select node-role.kubernetes.io/control-plane: \"\" instead";
    RUNTIME_HANDLER = "runtime-handler", Step, "leave it out, or use the handler runc if its Pods need no special runtime";
    USER_NAMESPACE = "user-namespace", Note, "run the Pod on a node with Linux 6.3 or later, and without NFS volumes";
    K3S_ADDRESS = "k3s-address", Step, "change it, or give `trellis cluster init` k3s' ranges with --pod-cidr and --service-cidr";
    IPV6_IGNORED = "ipv6-ignored", Note, "";
    WARNING = "warning", Note, "";
}
