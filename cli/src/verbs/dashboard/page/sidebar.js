// The lists of problems and of recent activity.

import { get, poll } from './api.js';
import { byId, clock, count, h, icon, reconcile, redraw, setText } from './dom.js';
import { parseKey, state } from './model.js';
import { all } from './quorum.js';

const FIRST_PROBLEMS = 12;
const MAX_AFFECTED = 3;
/** `why` lists and probes everything, so in a larger cluster it runs only on request. */
const MAX_PODS_FOR_AUTOMATIC_DIAGNOSIS = 500;
const DIAGNOSIS_MILLIS = 30000;

let showAll = false;
/** The signal of the running check. */
let diagnosing = null;
let hasStartedDiagnosis = false;
let podCount = 0;
let announced = null;

export function initSidebar() {
  byId('more-problems').addEventListener('click', () => {
    showAll = !showAll;
    state.changed();
  });
  byId('diagnose').addEventListener('click', () => diagnose(state.era.signal));
}

async function diagnose(signal) {
  if (diagnosing?.aborted === false) return;
  diagnosing = signal;
  state.changed();
  try {
    const before = new Map(state.entries);
    const { problems, isComplete } = await get('diagnosis', signal);
    state.diagnosis = { problems, before, isComplete, time: Date.now() };
  } catch (error) {
    if (!signal.aborted) state.diagnosis = { error: error.message };
  }
  if (diagnosing === signal) diagnosing = null;
  state.changed();
}

export function renderSidebar(view) {
  podCount = view.allPodCount;
  if (!view.isLoading && !hasStartedDiagnosis) {
    hasStartedDiagnosis = true;
    poll(new AbortController().signal, DIAGNOSIS_MILLIS, (signal) =>
      podCount <= MAX_PODS_FOR_AUTOMATIC_DIAGNOSIS && diagnose(signal));
  }
  renderProblems(view);
  renderActivity(state.entries.get('activity') ?? []);
}

function describeAffected(keys) {
  const names = keys.slice(0, MAX_AFFECTED).map(parseKey).map(({ kind, name }) => `${kind} ${name}`);
  const more = keys.length > MAX_AFFECTED ? ` and ${count(keys.length - MAX_AFFECTED)} more` : '';
  return `Also affects ${names.join(', ')}${more}`;
}

function renderProblems({ problems, pastProblems, isLoading, isStale, cluster }) {
  const rows = [...problems, ...pastProblems];
  setText(byId('problems-title'), problems.length ? `Problems (${count(problems.length)})` : 'Problems');
  reconcile(byId('problems'), showAll ? rows : rows.slice(0, FIRST_PROBLEMS), () => h('li'), (item, problem) => {
    const { target, health, kind, namespace, name, text, status, affects, past } = problem;
    redraw(item, problem, () => h('button.row', { 'data-key': target }, icon(health), h('span.label', {},
      h('span.name', {}, name),
      h('span', {}, past ? `Past: ${text}` : text),
      h('span.sub', {}, [kind, namespace, !text.includes(status) && status].filter(Boolean).join(' · ')),
      affects.length > 0 && h('span.sub', {}, describeAffected(affects)))));
  });
  byId('more-problems').hidden = rows.length <= FIRST_PROBLEMS;
  setText(byId('more-problems'), showAll ? 'Show fewer' : `Show all ${count(rows.length)}`);

  const health = state.entries.get('health');
  const isCurrent = !isLoading && !isStale && cluster.leader && health && !health.error;
  const verdict = pastProblems.length ? 'No current failure found.' : 'No problem found.';
  const { error, time, isComplete } = state.diagnosis ?? {};
  const notes = [
    !problems.length && (isCurrent ? verdict : 'The state of the cluster is not known.'),
    health?.forbidden?.length > 0 && `You may not check the cluster's ${all(health.forbidden)}.`,
    error ? `The check with why failed: ${error}` : time && `Last checked with why at ${clock(time)}.`,
    isComplete === false && 'That check did not cover everything: choose a namespace with -n.',
  ];
  setText(byId('problems-note'), notes.filter(Boolean).join(' '));
  byId('diagnose').setAttribute('aria-disabled', Boolean(diagnosing));
  setText(byId('diagnose'), diagnosing ? 'Checking…' : 'Check with why');
}

function renderActivity(entries) {
  const items = entries.map((entry) => ({ ...entry, target: entry.key, key: `${entry.id} ${entry.time}` }));
  reconcile(byId('activity'), items, ({ target, time, health, text }) => h('li', {},
    h('button.row', { 'data-key': target }, h('time', {}, clock(time)), icon(health), h('span.label', {}, text))));
  byId('no-activity').hidden = items.length > 0;

  // Pods change too often for a screen reader.
  const latest = items.find((item) => item.target.startsWith('Node/'));
  if (announced !== null && latest && latest.key !== announced) setText(byId('announcer'), latest.text);
  announced = latest?.key ?? '';
}
