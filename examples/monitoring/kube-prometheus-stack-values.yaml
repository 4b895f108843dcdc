# Values for the chart kube-prometheus-stack. They turn off the scrape jobs, rules and dashboards of components that
# Trellis does not have. See docs/diagnose/monitoring.md.

# The store, the scheduler and the controllers are part of the control plane, which the job "apiserver" scrapes.
kubeEtcd: {enabled: false}
kubeScheduler: {enabled: false}
kubeControllerManager: {enabled: false}

# netd implements Services and DNS. Enable coreDns if you run CoreDNS yourself.
kubeProxy: {enabled: false}
coreDns: {enabled: false}

kubelet:
  serviceMonitor:
    probes: false    # nodes do not serve /metrics/probes

defaultRules:
  # These watch the kubelet's polling of its container runtime (PLEG). The node agent does not poll.
  rules: {kubelet: false}
  disabled: {KubeletPlegDurationHigh: true}

nodeExporter:
  operatingSystems:
    aix: {enabled: false}
    darwin: {enabled: false}

# Leave out the mounts of Pods, which the chart expects under the kubelet's directory. Otherwise each Pod adds series,
# and a full claim is also reported as a full disk of its node. This list replaces the chart's.
prometheus-node-exporter:
  extraArgs:
  - --collector.filesystem.mount-points-exclude=^/(dev|proc|sys|run/trellis/.+|var/lib/trellis/node-agent/[^/]+/.+|var/lib/kubelet/.+|var/log/(pods|containers))($|/)
