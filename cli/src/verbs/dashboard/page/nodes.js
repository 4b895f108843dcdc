// Nodes as cards, with their Pods and volumes inside.

import { HEALTH, byId, bytes, fill, h, icon, plural, reconcile, redraw, setText } from './dom.js';
import { quickFaults } from './faults.js';
import { claimKeys, nodeLooks, state } from './model.js';
import { claimLine, volumeButton } from './volumes.js';

/** With more Pods or nodes than this in view, each Pod is one small square. */
const MAX_DETAILED_PODS = 150;
const MAX_DETAILED_NODES = 30;
const MARKS = {
  to: { symbol: '→', words: 'the selection may connect to it' },
  from: { symbol: '←', words: 'it may connect to the selection' },
  both: { symbol: '↔', words: 'connections are allowed both ways' },
};

export function initNodes() {
  const legend = ['ok', 'pending', 'bad', 'lost', 'done'].map((health) =>
    h('span', { 'aria-hidden': 'true' }, icon(health), HEALTH[health].word));
  fill(byId('legend'), legend);
  byId('nodes').addEventListener('keydown', moveFocus);
}

export function renderNodes(view) {
  const podCount = view.nodes.reduce((sum, node) => sum + node.pods.length, 0);
  const compact = podCount > MAX_DETAILED_PODS || view.nodes.length > MAX_DETAILED_NODES;
  byId('nodes').classList.toggle('compact', compact);
  byId('nodes').classList.toggle('has-marks', view.marks.size > 0);
  reconcile(byId('nodes'), view.nodes, createCard, (card, node) => updateCard(card, node, view, compact));
  const empty = view.isLoading ? 'Loading…' : 'Nothing to show.';
  setText(byId('no-nodes'), view.nodes.length ? '' : empty);
}

function createCard(node) {
  const parts = {
    head: node.name ? h('button.node-head', { 'data-key': node.key }) : h('div.node-head', { tabindex: 0 }),
    usage: h('div.usage'),
    devices: h('div.devices'),
    pods: h('div.pods'),
    volumes: h('div.volumes'),
    faults: h('div.faults'),
  };
  const label = node.name ? `Node ${node.name}` : 'Pods without a node';
  return Object.assign(h('div', { role: 'group', 'aria-label': label }, Object.values(parts)), { parts });
}

function updateCard(card, node, view, compact) {
  const { head, usage, devices, pods, volumes, faults } = card.parts;
  const { health, status } = nodeLooks(node, view);
  const isDown = node.status === 'Unreachable' || (node.machine && node.machine.power !== 'on');
  const isSelected = node.key === state.selected;
  const className = `node ${health} ${isDown ? 'down' : ''} ${node.name ? '' : 'unscheduled'}`;
  if (card.className !== className) card.className = className;

  const member = view.cluster.members?.find((each) => each.name === node.name);
  const isLeader = !view.isStale && view.cluster.leader === node.name;
  const power = { off: 'powered off', paused: 'paused' }[node.machine?.power];
  const injected = [power, node.machine?.wiped && 'wiped', ...(node.machine?.faults ?? [])].filter(Boolean);
  const count = compact || !node.name ? plural(node.pods.length, 'Pod') : node.address;
  redraw(head, [health, status, member, isLeader, injected, count, isSelected], () => {
    head.setAttribute('aria-current', isSelected);
    return [
      h('span.line', {},
        node.name && icon(health),
        h('span.name', { title: node.name }, node.name || 'Not scheduled'),
        h('span.status', {}, status)),
      h('span.line.sub', {},
        isLeader && h('span.badge.leader', {}, '★ leader'),
        member && !isLeader && h('span.badge', { title: 'Member of the control plane' },
          member.reachable === false ? '✕ member' : 'member'),
        injected.map((fault) => h('span.badge.fault', {}, fault)),
        h('span', {}, count)),
    ];
  });

  const used = !compact && !isDown && !view.isStale && state.entries.get('usage')?.[node.name];
  redraw(usage, used || null, () => used && [
    meter('CPU', used.millicores, node.millicores, `${used.millicores}m`),
    meter('Memory', used.memory, node.memory, bytes(used.memory)),
  ]);
  const resources = compact ? [] : node.devices ?? [];
  redraw(devices, resources, () => resources.map(({ resource, capacity, healthy, plugin }) =>
    h(healthy < capacity ? 'span.badge.fault.bad' : 'span.badge', { title: resource },
      `${resource}: ${plugin.registered ? `${healthy}/${capacity} healthy` : 'no plugin'}`)));
  const create = (pod) => h('button', { 'data-key': pod.key });
  reconcile(pods, node.pods, create, (button, pod) => updatePod(button, pod, view, compact));
  const claims = compact ? [] : node.claims;
  const summary = compact && node.claims.length > 0 && plural(node.claims.length, 'volume');
  redraw(volumes, [claims, summary], () => [claims.map(volumeButton), summary && h('span.sub', {}, summary)]);
  quickFaults(faults, node.machine);
}

function meter(label, used, all, amount) {
  const bar = h('span.fill');
  bar.style.width = `${all ? Math.min(100, (100 * used) / all) : 0}%`;
  return h('div.meter', {}, h('span', {}, label), h('span.amount', {}, amount), h('span.track', {}, bar));
}

/** Runs for thousands of Pods on every change, so it first compares by identity. */
function updatePod(button, pod, view, compact) {
  const mark = view.marks.get(pod.key);
  const claims = compact ? [] : claimKeys(pod).map((key) => view.claims.get(key)).filter(Boolean);
  const isSelected = pod.key === state.selected;
  const looks = `${mark}${compact}${isSelected}${JSON.stringify(claims)}`;
  if (button.pod === pod && button.looks === looks) return;
  Object.assign(button, { pod, looks });

  const replacement = pod.replaces && pod.health !== 'lost' ? 'replacement' : '';
  button.className = `pod ${pod.health} ${mark ? `mark-${mark}` : ''} ${replacement}`;
  button.tabIndex = compact ? -1 : 0;
  button.setAttribute('aria-current', isSelected);
  button.title = [
    `${pod.namespace}/${pod.name}: ${pod.status}`, replacement && `replaces ${pod.replaces}`, MARKS[mark]?.words,
  ].filter(Boolean).join('; ');
  if (compact) {
    button.setAttribute('aria-label', button.title);
    button.textContent = HEALTH[pod.health].symbol;
    return;
  }
  button.removeAttribute('aria-label');
  const held = (pod.devices ?? []).map(({ id, health }) => (health === 'Unhealthy' ? `${id} (unhealthy)` : id));
  const notes = [
    pod.health !== 'ok' && pod.status, pod.restarts > 0 && plural(pod.restarts, 'restart'),
    held.length > 0 && `holds ${[...new Set(held)].join(', ')}`,
  ];
  const containers = pod.containers.map(({ name, health }) => h(`span.container.${health}`, {},
    health !== 'ok' && `${HEALTH[health].symbol} `, name));
  fill(button, icon(pod.health),
    h('span.label', {},
      podName(pod),
      h('span.containers', {}, containers, h('span.note', {}, notes.filter(Boolean).join(' · '))),
      claims.map((claim) => claimLine(pod, claim)),
      replacement && h('span.sub', {}, `replaces …${pod.replaces.slice(pod.replaces.lastIndexOf('-'))}`)),
    MARKS[mark] && h('span.mark', { role: 'img', 'aria-label': MARKS[mark].words }, MARKS[mark].symbol));
}

/** Replicas differ only in the end of their names, and the template's hash says nothing. */
function podName({ name, labels }) {
  const [, start, end] = name.match(/^(.+)(-[^-]{1,6})$/) ?? [name, name, ''];
  return h('span.pod-name', {}, h('span.name', {}, start.replace(`-${labels?.['pod-template-hash']}`, '')), end);
}

/** Left and right move between nodes, up and down within one. */
function moveFocus(event) {
  const card = event.target.closest('.node');
  if (!card || event.altKey || event.ctrlKey || event.metaKey) return;
  const items = [card.parts.head, ...card.querySelectorAll('.pod, .volume, .action')];
  const position = items.indexOf(event.target);
  const targets = {
    ArrowLeft: card.previousElementSibling?.parts.head,
    ArrowRight: card.nextElementSibling?.parts.head,
    ArrowUp: items[position - 1],
    ArrowDown: items[position + 1],
    Home: card.parentElement.firstElementChild.parts.head,
    End: card.parentElement.lastElementChild.parts.head,
  };
  if (!Object.hasOwn(targets, event.key)) return;
  event.preventDefault();
  targets[event.key]?.focus();
}
