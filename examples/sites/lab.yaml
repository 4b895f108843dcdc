# A hub with a public address, and two shops behind NAT, connected by WireGuard. Needs wireguard-go and wireguard-tools.
#
#   trellis-lab up -f examples/sites/lab.yaml
#   trellis annotate node shop-1 trellis.dev/node-monitor-grace-period=60s
#   trellis-lab partition shop-1 / hub,shop-2
#   trellis-lab heal
nodes:
  - {name: hub, roles: [control-plane, worker], labels: {site: hub}}
  - {name: shop-1, nat: true, labels: {site: shop-1}}
  - {name: shop-2, nat: true, labels: {site: shop-2}}
