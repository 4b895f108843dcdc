// The server's entries, the user's choices, and the view that follows from both. No DOM.

import { quorumOf } from './quorum.js';

const WORKLOAD_KINDS = ['Deployment', 'StatefulSet', 'DaemonSet', 'ReplicaSet', 'ReplicationController', 'Job'];

export const state = {
  /** By key: `Kind/namespace/name` for objects, and `cluster`, `lab`, `connections` and so on. */
  entries: new Map(),
  /** Why the server's stream is down. */
  offline: '',
  namespace: '',
  filter: '',
  selected: '',
  /** The latest result of `why` for everything, with the entries from `before` it ran. */
  diagnosis: null,
  /** Aborts when the quorum is lost or returns, which outdates every answer and every open request. */
  era: new AbortController(),
  /** Set by main.js: draws the page in the next frame. */
  changed() {},
};

const currentQuorum = () => quorumOf(state.entries.get('cluster') ?? {}, state.entries.get('lab'));

export function apply({ snapshot, entries }) {
  const wasLost = currentQuorum().isLost;
  if (snapshot) state.entries.clear();
  for (const [key, value] of Object.entries(entries)) {
    if (value === null) state.entries.delete(key);
    else state.entries.set(key, value.kind ? Object.assign(value, { key }) : value);
  }
  if (currentQuorum().isLost === wasLost) return;
  const ended = state.era;
  state.era = new AbortController();
  state.diagnosis = null;
  ended.abort();
}

export function parseKey(key) {
  const [kind, namespace, ...name] = key.split('/');
  return { key, kind, namespace, name: name.join('/') };
}

export const canInspect = (kind) =>
  [...WORKLOAD_KINDS, 'Node', 'Pod', 'Service', 'PersistentVolumeClaim'].includes(kind);

/** Objects of the kinds that the page does not watch always do. */
export const looksHealthy = (key, entries = state.entries) =>
  !canInspect(parseKey(key).kind) || entries.get(key)?.health === 'ok';

const compareText = (a, b) => (a < b ? -1 : Number(a > b));
export const byKey = (a, b) => compareText(a.key, b.key);
const collator = new Intl.Collator('en', { numeric: true });
const byName = (a, b) => compareText(a.namespace, b.namespace) || collator.compare(a.name, b.name);

export function push(map, key, value) {
  if (map.has(key)) map.get(key).push(value);
  else map.set(key, [value]);
}

export function deriveView() {
  const byKind = new Map();
  const sources = [];
  const unclaimed = [];
  for (const [key, entry] of state.entries) {
    if (entry.kind) push(byKind, entry.kind, entry);
    else if (key.startsWith('source/')) sources.push(entry);
    else if (key.startsWith('volume//')) unclaimed.push(withoutClaim(entry));
  }
  const all = (kind) => byKind.get(kind) ?? [];
  const words = state.filter.toLowerCase().split(/\s+/).filter(Boolean);
  const inNamespace = (object) => !state.namespace || !object.namespace || object.namespace === state.namespace;
  const matches = (object) => words.every((word) => searchText(object).includes(word));

  const connections = state.entries.get('connections') ?? {};
  const services = matchServices(all('Service'), all('Pod'));
  const apps = groupApps(WORKLOAD_KINDS.flatMap(all), all('Pod'), services, connections.graph);
  const pods = all('Pod').filter(inNamespace);
  const claims = new Map([...all('PersistentVolumeClaim'), ...unclaimed].map((claim) => [claim.key, withVolume(claim)]));
  const shownPods = pods.filter(matches);
  const used = new Set(shownPods.flatMap(claimKeys));
  const shownClaims = [...claims.values()].filter((claim) => inNamespace(claim) && (used.has(claim.key) || matches(claim)));
  const nodes = groupNodes(all('Node'), shownPods, shownClaims);
  const quorum = currentQuorum();
  const objects = [...all('Node'), ...WORKLOAD_KINDS.flatMap(all), ...claims.values(), ...services];
  const isShown = (app) => inNamespace(app) && [app, ...app.services, ...app.pods].some(matches);
  return {
    sources,
    connections,
    isLoading: !sources.length || sources.some((source) => source.state === 'loading'),
    cluster: state.entries.get('cluster') ?? {},
    lab: state.entries.get('lab'),
    quorum,
    /** Whether the picture is only the last known state. */
    isStale: Boolean(state.offline) || quorum.isLost,
    claims,
    namespaces: [...new Set([...apps.values()].map((app) => app.namespace))].filter(Boolean).sort(),
    allNodes: all('Node'),
    allPodCount: all('Pod').length,
    pods,
    services,
    apps,
    shownApps: [...apps.values()].filter(isShown).sort(byName),
    nodes: nodes.filter((node) => node.pods.length || node.claims.length || matches(node)),
    objects: objects.filter(inNamespace),
    inNamespace,
    marks: markRelated(apps, services, connections.graph),
  };
}

function withVolume(claim) {
  const volume = state.entries.get(`volume/${claim.namespace}/${claim.name}`);
  const lost = volume?.loss && { health: 'bad', status: 'Data lost', problem: volume.loss.replace('its', 'Its') };
  return { mobility: 'unknown', reason: '', ...claim, ...volume, ...lost };
}

/** A node's volume that no claim is bound to is shown like a claim. */
const withoutClaim = ({ name, phase }) => ({ ...parseKey(`PersistentVolume//${name}`), health: 'done', status: phase });

export const claimKeys = (pod) => (pod.claims ?? []).map((name) => `PersistentVolumeClaim/${pod.namespace}/${name}`);

/** A node's own health and status, unless the lab or a lost quorum shows that they are outdated. */
export function nodeLooks(node, { lab, isStale }) {
  const power = lab?.nodes.find((machine) => machine.name === node.name)?.power ?? 'on';
  if (node.health === 'bad' && !isStale) return node;
  if (power !== 'on') return { health: 'bad', status: power === 'off' ? 'Off' : 'Paused' };
  return isStale && node.name ? { health: 'unknown', status: 'Unknown' } : node;
}

function searchText(object) {
  object.search ??= `${object.key} ${object.status ?? ''} ${object.node ?? ''}`.toLowerCase();
  return object.search;
}

/** Each Service with the Pods that it selects. An index by label avoids comparing every pair. */
function matchServices(services, pods) {
  const byLabel = new Map();
  for (const pod of pods) {
    pod.labelKeys ??= Object.entries(pod.labels ?? {}).map(([name, value]) => `${pod.namespace}/${name}=${value}`);
    for (const label of pod.labelKeys) push(byLabel, label, pod);
  }
  const podSource = state.entries.get('source/Pod');
  return services.map((service) => {
    const selector = Object.entries(service.selector ?? {});
    const canSeePods = podSource?.state === 'live' && (podSource.namespace ?? service.namespace) === service.namespace;
    if (!selector.length || !canSeePods) return { ...service, pods: [] };
    const lists = selector.map(([name, value]) => byLabel.get(`${service.namespace}/${name}=${value}`) ?? []);
    const shortest = lists.reduce((a, b) => (b.length < a.length ? b : a));
    const selected = shortest.filter((pod) => selector.every(([name, value]) => pod.labels[name] === value));
    if (selected.some((pod) => pod.health === 'ok')) return { ...service, pods: selected };
    const problem = selected.length ? 'None of its Pods is Ready' : 'Its selector matches no Pod';
    return { ...service, pods: selected, health: 'bad', problem };
  });
}

/** One box for each workload, Pod without a controller, Service without Pods, and address range. */
function groupApps(workloads, pods, services, graph) {
  const apps = new Map();
  const app = (key) => {
    if (!apps.has(key)) apps.set(key, { health: 'unknown', ...parseKey(key), pods: [], services: [] });
    return apps.get(key);
  };
  for (const workload of workloads) {
    if (workload.health !== 'done' || workload.kind !== 'Job') app(workload.key);
  }
  for (const pod of pods) {
    if (pod.health !== 'done') app(pod.workload).pods.push(pod);
  }
  for (const service of services) {
    const backends = new Set(service.pods.map((pod) => pod.workload).filter((key) => apps.has(key)));
    for (const key of backends) app(key).services.push(service);
    if (!backends.size) Object.assign(app(service.key), { health: service.health, ports: service.ports });
  }
  for (const edge of graph?.edges ?? []) {
    app(edge.from);
    app(edge.to);
  }
  for (const direction of ['ingress', 'egress']) {
    for (const key of graph?.[direction] ?? []) app(key)[direction] = true;
  }
  for (const each of apps.values()) {
    const object = each.kind === 'Service' ? null : state.entries.get(each.key);
    if (object) Object.assign(each, { health: object.health, status: object.status });
    each.services.sort(byKey);
  }
  return apps;
}

/** Includes the nodes that only Pods or the lab know of, and a place for Pods without a node. */
function groupNodes(known, pods, claims) {
  const nodes = new Map(known.map((node) => [node.name, { ...node, pods: [], claims: [] }]));
  const node = (name) => {
    if (!nodes.has(name)) {
      nodes.set(name, { ...parseKey(`Node//${name}`), health: 'unknown', status: '', pods: [], claims: [] });
    }
    return nodes.get(name);
  };
  for (const machine of state.entries.get('lab')?.nodes ?? []) node(machine.name).machine = machine;
  for (const pod of pods) node(pod.node ?? '').pods.push(pod);
  for (const claim of claims.sort(byKey)) {
    if (claim.node) node(claim.node).claims.push(claim);
  }
  for (const each of nodes.values()) each.pods.sort(byKey);
  return [...nodes.values()].sort((a, b) => Number(!a.name) - Number(!b.name) || byName(a, b));
}

/** The workloads of a selected Pod, workload or Service. */
export function selectedApps(apps, services) {
  const selected = state.entries.get(state.selected);
  if (selected?.kind === 'Pod') return [selected.workload];
  const service = services.find((each) => each.key === state.selected);
  if (service?.pods.length) return [...new Set(service.pods.map((pod) => pod.workload))];
  return apps.has(state.selected) ? [state.selected] : [];
}

/** For workloads and Pods by key: `own` to the selection, or a peer that it may connect `to`, `from` or `both`. */
function markRelated(apps, services, graph) {
  const marks = new Map();
  const own = new Set(selectedApps(apps, services));
  const mark = (key, how) => marks.set(key, (marks.get(key) ?? how) === how ? how : 'both');
  for (const edge of graph?.edges ?? []) {
    if (own.has(edge.from)) mark(edge.to, 'to');
    if (own.has(edge.to)) mark(edge.from, 'from');
  }
  for (const key of own) marks.set(key, 'own');
  for (const [key, how] of [...marks]) {
    for (const pod of apps.get(key)?.pods ?? []) marks.set(pod.key, how);
  }
  // A Service may select only some Pods of a workload.
  const service = services.find((each) => each.key === state.selected);
  if (service) {
    const selected = new Set(service.pods);
    for (const pod of [...own].flatMap((key) => apps.get(key)?.pods ?? [])) {
      if (!selected.has(pod)) marks.delete(pod.key);
    }
  }
  return marks;
}
