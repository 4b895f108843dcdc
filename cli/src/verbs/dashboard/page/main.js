// Follows the server's state, and draws the page when it or the user's choices change.

import { RequestError, repeat, stream } from './api.js';
import { initApps, renderApps } from './apps.js';
import { renderDetails } from './details.js';
import { byId, count, findButton, h, icon, plural, redraw, setText } from './dom.js';
import { initFaults, renderHeal } from './faults.js';
import { initFlows, renderFlows } from './flows.js';
import { apply, deriveView, nodeLooks, state } from './model.js';
import { initNodes, renderNodes } from './nodes.js';
import { withProblems } from './problems.js';
import { remedy } from './quorum.js';
import { initSidebar, renderSidebar } from './sidebar.js';

const DOWN = ['NotReady', 'Unreachable', 'Off', 'Paused'];
const RECONNECT_MILLIS = 1000;
/** Changes from the server wait this many times as long as the last drawing took, which leaves time for input. */
const IDLE_FACTOR = 5;

let isScheduled = false;
let notBefore = 0;
let timer = 0;
/** Where the focus returns when the details close. */
let opener = null;

function render() {
  const started = performance.now();
  const focused = document.activeElement;
  const view = withProblems(deriveView());
  renderHeader(view);
  renderApps(view);
  renderNodes(view);
  renderSidebar(view);
  renderFlows(view);
  renderDetails(view);
  // A Pod that was scheduled or deleted has taken the focus with it.
  if (focused !== document.body && !focused.isConnected && document.activeElement === document.body) {
    (findButton(document, focused.dataset.key ?? '') ?? byId('nodes-title')).focus({ preventScroll: true });
  }
  const ended = performance.now();
  notBefore = ended + (ended - started) * IDLE_FACTOR;
}

state.changed = () => {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    render();
  });
};

function renderHeader(view) {
  const { cluster, allNodes, problems, isStale } = view;
  const pods = view.pods.filter((pod) => pod.health !== 'done' && (pod.health !== 'lost' || pod.problem));
  const ready = (list, isReady) => [list.filter(isReady).length, list.length];
  const nodes = ready(allNodes, (node) => !DOWN.includes(nodeLooks(node, view).status));
  const current = [
    allNodes.length > 0 && [nodes[0] === nodes[1] ? 'ok' : 'bad', `${nodes.map(count).join('/')} nodes`],
    [pods.every((pod) => pod.health === 'ok') ? 'ok' : 'pending',
      `${ready(pods, (pod) => pod.health === 'ok').map(count).join('/')} Pods`],
    cluster.leader && ['ok', `Leader ${cluster.leader}`],
  ];
  const outdated = [['unknown', 'Nodes and Pods unknown'], !state.offline && ['bad', 'No leader']];
  const totals = isStale ? outdated.filter(Boolean) : current.filter((total) => total && !view.isLoading);
  const worst = problems[0]?.health;
  redraw(byId('totals'), [totals, problems.length, worst], () => [
    totals.map(([health, text]) => h('span.total', {}, icon(health), text)),
    worst && h('button.total', { click: showProblems }, icon(worst), plural(problems.length, 'problem')),
  ]);
  setText(byId('cluster-name'), cluster.name ?? '');
  document.title = `${problems.length ? `(${problems.length}) ` : ''}${cluster.name ?? 'Cluster'} · Trellis`;

  const only = state.entries.get('source/Pod')?.namespace;
  const namespaces = [...new Set([...view.namespaces, state.namespace])].filter(Boolean);
  redraw(byId('namespace'), [only, namespaces], () => [
    h('option', {}, only ? `Namespace ${only}` : 'All namespaces'),
    !only && namespaces.map((name) => h('option', { value: name, selected: name === state.namespace }, name)),
  ]);
  renderHeal(view.lab);
  const banners = listBanners(view);
  redraw(byId('banners'), banners, () => banners.map(([health, text]) => h(`p.${health}`, {}, icon(health), text)));
  document.body.classList.toggle('stale', isStale);
}

function listBanners({ cluster, sources, lab, quorum }) {
  if (state.offline) return [['bad', state.offline]];
  const outdated = 'The picture shows the last known state.';
  const plurals = (isIncluded) => sources.filter(isIncluded).map((source) => source.plural).sort().join(', ');
  const failed = sources.find((source) => source.state === 'failed');
  const forbidden = plurals((source) => source.state === 'forbidden');
  const narrowed = !state.entries.get('session')?.namespace && sources.find((source) => source.namespace)?.namespace;
  const banners = [];
  let trouble = cluster.error ? `cannot be reached: ${cluster.error}` : 'has no leader';
  if (quorum.lacksMachines) trouble = 'has no quorum';
  if (quorum.isLost) banners.push(['bad', `The control plane ${trouble}. ${remedy(quorum)} ${outdated}`]);
  else if (failed) banners.push(['pending', `Cannot watch ${failed.plural}: ${failed.error}. Retrying.`]);
  if (lab?.error) banners.push(['pending', `Cannot read the lab: ${lab.error}`]);
  const rights = [
    narrowed && `Your rights limit the view to the namespace ${narrowed}.`,
    forbidden && `You may not list and watch: ${forbidden}.`,
  ].filter(Boolean);
  if (rights.length) banners.push(['unknown', rights.join(' ')]);
  return banners;
}

function select(key, button) {
  if (key && !byId('details').contains(button)) opener = button;
  state.selected = key;
  render();
  if (!key && opener) (opener.isConnected ? opener : findButton(document, opener.dataset.key))?.focus();
}

function showProblems() {
  opener = null;
  select('');
  (byId('problems').querySelector('button') ?? byId('problems-title')).focus();
}

function showNodes() {
  (byId('nodes').querySelector('.node-head') ?? byId('nodes-title')).focus();
}

function onKey(event) {
  if (event.altKey || event.ctrlKey || event.metaKey) return;
  const isTyping = event.target.matches('input[type=search], select');
  const shortcuts = { '/': () => byId('filter').focus(), p: showProblems, n: showNodes };
  if (event.key === 'Escape' && state.selected) select('');
  else if (!isTyping && Object.hasOwn(shortcuts, event.key)) shortcuts[event.key]();
  else return;
  event.preventDefault();
}

function onMessage(message) {
  apply(message);
  state.offline = '';
  clearTimeout(timer);
  timer = setTimeout(state.changed, notBefore - performance.now());
}

async function follow(signal) {
  let why = 'The dashboard has stopped. The picture shows the last known state.';
  try {
    await stream('state', signal, onMessage);
  } catch (error) {
    if (error instanceof RequestError) why = `The dashboard refuses this page: ${error.message}.`;
  }
  if (signal.aborted) return;
  state.offline = why;
  state.changed();
}

document.addEventListener('click', (event) => {
  const button = event.target.closest('[data-key], [data-close]');
  if (button) select(button.dataset.key ?? '', button);
});
document.addEventListener('keydown', onKey);
byId('filter').addEventListener('input', (event) => {
  state.filter = event.target.value;
  state.changed();
});
byId('namespace').addEventListener('change', (event) => {
  state.namespace = event.target.selectedIndex ? event.target.value : '';
  state.changed();
});
byId('skip-to-nodes').addEventListener('click', showNodes);
byId('skip-to-problems').addEventListener('click', showProblems);
initApps();
initNodes();
initSidebar();
initFlows();
initFaults();
render();
repeat(new AbortController().signal, RECONNECT_MILLIS, follow);
