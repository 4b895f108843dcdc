// The list of connections that NetworkPolicies dropped.

import { get, poll, sleep } from './api.js';
import { byId, count, h, icon, plural, reconcile, redraw, setText } from './dom.js';
import { state } from './model.js';

const FIRST_ROWS = 6;
const POLL_MILLIS = 5000;
/** Each poll asks every node. */
const MILLIS_PER_NODE = 100;

let answer = {};
let answeredIn = null;
let nodeCount = 0;
let showAll = false;
let hasStarted = false;

export function initFlows() {
  byId('more-flows').addEventListener('click', () => {
    showAll = !showAll;
    state.changed();
  });
}

async function readFlows(signal) {
  if (answer.error && answeredIn !== state.era) answer = {};
  answeredIn = state.era;
  try {
    answer = await get('flows', signal);
  } catch (error) {
    if (!signal.aborted) answer = { error: error.message };
  }
  state.changed();
  await sleep(nodeCount * MILLIS_PER_NODE, signal);
}

const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

function createRow({ key }) {
  const label = h('span.label', {}, h('span.name', {}, key), h('span.sub'));
  return h('li', {}, h('details', {}, h('summary.row', {}, icon('bad'), label), h('div.finding')));
}

function updateRow(item, row) {
  setText(item.querySelector('summary .sub'), `${plural(row.count, 'packet')} · ${row.age} ago`);
  redraw(item.querySelector('.finding'), [row.reasons, row.note], () => [
    row.reasons.map(({ text, rule }) => [
      h('p', {}, sentence(text), rule && ' This rule would admit it:'),
      rule && h('pre', {}, rule),
    ]),
    row.note && h('p', {}, sentence(row.note)),
  ]);
}

export function renderFlows(view) {
  nodeCount = view.allNodes.length;
  if (!view.isLoading && !hasStarted) {
    hasStarted = true;
    poll(new AbortController().signal, POLL_MILLIS, readFlows);
  }
  const rows = (answer.rows ?? []).filter((row) => !state.namespace || row.namespaces.includes(state.namespace));
  setText(byId('flows-title'), rows.length ? `Denied connections (${count(rows.length)})` : 'Denied connections');
  reconcile(byId('flows'), showAll ? rows : rows.slice(0, FIRST_ROWS), createRow, updateRow);
  byId('more-flows').hidden = rows.length <= FIRST_ROWS;
  setText(byId('more-flows'), showAll ? 'Show fewer' : `Show all ${count(rows.length)}`);

  const [warning, ...others] = answer.warnings ?? [];
  const notes = [
    answer.error && `cannot read the flows: ${answer.error}`,
    answer.rows && !rows.length && `none in the last ${answer.window} that policies still forbid`,
    warning,
    others.length > 0 && `see trellis net flows --denied for ${plural(others.length, 'more warning')}`,
  ];
  setText(byId('flows-note'), notes.filter(Boolean).map(sentence).join(' '));
}
