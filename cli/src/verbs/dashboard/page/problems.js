// The list of problems: one row for each cause, from the cluster's own list, the latest result of `why` and the live
// statuses. No DOM.

import { byKey, looksHealthy, parseKey, push, state } from './model.js';

const SEVERITY = { bad: 0, lost: 1, pending: 2, unknown: 3, ok: 4, done: 5 };

const row = (target, health, text, id = '') => ({
  ...parseKey(target), key: `${target} ${id}`, target, health, text, status: '', affects: [],
});

/** Adds the problems to a view, and moves the workloads that they affect to the front. */
export function withProblems(view) {
  const rows = listProblems(view);
  const problems = rows.filter((problem) => !problem.past);
  const troubled = new Set(problems.flatMap((problem) => [problem.target, ...problem.affects]));
  const rank = (app) => {
    const isTroubled = [app, ...app.services].some(({ key }) => troubled.has(key));
    return Math.min(SEVERITY[app.health], isTroubled ? SEVERITY.pending : SEVERITY.done);
  };
  const shownApps = [...view.shownApps].sort((a, b) => rank(a) - rank(b));
  return { ...view, shownApps, problems, pastProblems: rows.filter((problem) => problem.past) };
}

/** The worst first, and among those the nodes. */
function listProblems({ objects, pods, claims, inNamespace }) {
  // `why` does not know of a wipe, so it would explain a loss with a node that is down.
  const isLost = (key) => Boolean(claims.get(key)?.loss);
  const live = liveRows(objects, pods);
  const explained = new Set();
  const found = [];
  for (const problem of withClusterProblems(currentFindings())) {
    const { key, cause, past, latent, affects, via } = problem;
    if (isLost(key) || ![key, ...affects].map(parseKey).some(inNamespace)) continue;
    const own = past ? undefined : live.get(key);
    // A crash that is over does not explain what fails now.
    if (!past && !(latent && own?.health === 'bad')) [key, ...affects, ...via].forEach((each) => explained.add(each));
    const health = past ? 'done' : latent ? 'pending' : own?.health ?? 'bad';
    const allAffected = [...new Set([...affects, ...own?.affects ?? []])];
    found.push({ ...row(key, health, cause, cause), past, status: own?.status ?? '', affects: allAffected });
  }
  const rows = [...found, ...[...live.values()].filter(({ target }) => isLost(target) || !explained.has(target))];
  const rank = (problem) => SEVERITY[problem.health] * 2 + Number(problem.kind !== 'Node');
  return rows.sort((a, b) => rank(a) - rank(b) || b.affects.length - a.affects.length || byKey(a, b));
}

/** The list of `cluster status`, followed by the other findings. `why` knows what a problem of that list affects. */
function withClusterProblems(findings) {
  const listed = state.entries.get('health')?.problems ?? [];
  const isSame = (a) => (b) => a.key === b.key && a.cause === b.cause;
  return [
    ...listed.map((problem) => ({ affects: [], via: [], ...findings.find(isSame(problem)), ...problem })),
    ...findings.filter((finding) => !listed.some(isSame(finding))),
  ];
}

/** A finding is dropped as soon as its object recovers, fails or is deleted. */
function currentFindings() {
  const { problems = [], before } = state.diagnosis ?? {};
  const isUnchanged = (key) =>
    looksHealthy(key, before) === looksHealthy(key) && before.has(key) === state.entries.has(key);
  return problems.filter(({ key }) => isUnchanged(key))
    .map((problem) => ({ ...problem, affects: problem.affects.filter(isUnchanged) }));
}

/** By key. A workload stands for its Pods and for the Services that lack them, and a lost node for its workloads. */
function liveRows(objects, pods) {
  const rows = new Map();
  for (const object of objects) {
    if (object.problem && !isIdleClaim(object)) rows.set(object.key, row(object.key, object.health, object.problem));
  }
  const failing = new Map();
  for (const pod of pods) {
    if (pod.problem) push(failing, pod.workload, pod);
  }
  /** For a workload, the row that stands for it. */
  const causes = new Map();
  for (const [key, group] of failing) {
    const node = group.every((pod) => pod.health === 'lost') && rows.get(`Node//${group[0].node}`);
    if (node) {
      rows.delete(key);
      node.affects.push(key);
    } else {
      rows.set(key, workloadRow(key, group, rows.get(key)));
    }
    causes.set(key, node || rows.get(key));
  }
  for (const service of objects.filter((object) => object.kind === 'Service' && object.health === 'bad')) {
    const cause = service.pods.map((pod) => causes.get(pod.workload)).find(Boolean);
    if (cause && rows.delete(service.key)) cause.affects.push(service.key);
  }
  return rows;
}

function workloadRow(key, pods, own) {
  const status = [...new Set(pods.map((pod) => pod.problem))].sort().join(', ');
  const health = [own, ...pods].filter(Boolean).map((each) => each.health).sort((a, b) => SEVERITY[a] - SEVERITY[b])[0];
  // The page does not know the kinds of operators, so a Pod stands for such an owner.
  const target = state.entries.has(key) ? key : [...pods].sort(byKey)[0].key;
  return { ...row(target, health, own ? `${own.text}: ${status}` : status), status };
}

/** A claim may wait for its first Pod. `why` has seen this one unbound, and has found nothing wrong. */
function isIdleClaim({ kind, key, health }) {
  const { before, problems, isComplete } = state.diagnosis ?? {};
  if (kind !== 'PersistentVolumeClaim' || health !== 'pending' || !isComplete) return false;
  return before.get(key)?.health === 'pending' && !problems.some((problem) => problem.key === key);
}
