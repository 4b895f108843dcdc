// The panel for the selected object.

import { get, poll } from './api.js';
import { byId, bytes, clock, count, fill, h, icon, redraw } from './dom.js';
import { allFaults } from './faults.js';
import { logViewer } from './logs.js';
import { canInspect, claimKeys, nodeLooks, parseKey, selectedApps, state } from './model.js';
import { claimFacts, claimNote } from './volumes.js';

const POLL_MILLIS = 3000;
/** `why` may open test connections, so it runs again only when the object changes, or this much later. */
const WHY_MILLIS = 30000;
const WHY_MIN_MILLIS = 1000;
const MAX_LINKS = 50;

let panel = null;

export function renderDetails(view) {
  if (panel?.key !== state.selected) {
    panel?.closed.abort();
    panel = state.selected ? open(parseKey(state.selected), view) : null;
    byId('details').hidden = !panel;
    byId('overview').hidden = Boolean(panel);
    byId('details').parentElement.scrollTop = 0;
    if (panel) byId('details-title').focus({ preventScroll: true });
    else fill(byId('details'));
  }
  if (panel) update(panel, view);
}

function section(title, ...children) {
  return h('section', { 'data-section': title }, h('h3', {}, title), children);
}

function open(subject, view) {
  const { key, kind, namespace, name } = subject;
  const closed = new AbortController();
  const parts = { summary: h('div.summary'), volume: h('div'), related: h('div'), faults: h('div.faults') };
  const opened = { key, closed, ...parts, version: '' };
  const pod = kind === 'Pod' && state.entries.get(key);
  const inspect = canInspect(kind);
  const source = kind === 'Cluster' ? state.entries.get('health') : state.diagnosis;
  const found = source?.problems?.filter((problem) => problem.key === key) ?? [];
  const machine = kind === 'Node' && view.lab?.nodes.some((node) => node.name === name);

  const polled = (title, path, draw, pauseMillis = POLL_MILLIS, isDue = () => true) => {
    const body = h('div', {}, h('p.empty', {}, 'Loading…'));
    let failed = false;
    let failedIn = null;
    poll(closed.signal, pauseMillis, async (signal) => {
      if (failed && failedIn !== state.era) redraw(body, null, () => h('p.empty', {}, 'Loading…'));
      failedIn = state.era;
      if (!isDue() && !failed) return;
      try {
        const answer = await get(`${path}/${key}`, signal);
        failed = false;
        redraw(body, answer, () => draw(answer));
      } catch (error) {
        failed = error.status !== 403 && error.status !== 404;
        if (!signal.aborted) redraw(body, error.message, () => h('p.empty', {}, error.message));
      }
    });
    return section(title, body);
  };
  let examined = { version: null, at: 0 };
  const isWhyDue = () => {
    if (examined.version === opened.version && Date.now() - examined.at < WHY_MILLIS) return false;
    examined = { version: opened.version, at: Date.now() };
    return true;
  };

  fill(byId('details'),
    h('div.heading', {},
      h('div', {},
        h('p.sub', {}, [kind, namespace].filter(Boolean).join(' · ')),
        h('h2', { id: 'details-title', tabindex: -1 }, name)),
      h('button.action', { 'data-close': true, 'aria-label': 'Close the details' }, 'Close')),
    opened.summary,
    ['PersistentVolumeClaim', 'PersistentVolume'].includes(kind) && section('Volume', opened.volume),
    machine && section('Faults', opened.faults),
    inspect && polled('Why', 'why', drawWhy, WHY_MIN_MILLIS, isWhyDue),
    !inspect && found.length > 0 && section('Why', drawWhy({ findings: found })),
    pod && section('Log', logViewer(pod, closed.signal)),
    (pod || kind === 'Node') && polled('Usage', 'usage', drawUsage),
    inspect && polled('Status', 'status', drawStatus),
    opened.related,
    inspect && polled('Events', 'events', drawEvents));
  return opened;
}

function link(key, note, health = state.entries.get(key)?.health) {
  const { name, namespace, kind } = parseKey(key);
  const place = namespace && namespace !== parseKey(state.selected).namespace ? `${namespace}/` : '';
  return h('li', {}, h('button.row', { 'data-key': key }, health && icon(health),
    h('span.label', {}, h('span.name', {}, place + name)),
    h('span.sub', {}, note ?? kind)));
}

function links(title, rows, note) {
  if (!rows.length && !note) return null;
  const more = rows.length > MAX_LINKS && h('p.empty', {}, `and ${count(rows.length - MAX_LINKS)} more`);
  const list = h('ul.rows', {}, rows.slice(0, MAX_LINKS).map((row) => link(...row)));
  return section(title, list, more, note && h('p.empty', {}, note));
}

function update(opened, view) {
  const service = view.services.find((each) => each.key === opened.key);
  const { kind, name } = parseKey(opened.key);
  const stored = service ?? view.claims.get(opened.key) ?? state.entries.get(opened.key);
  const object = stored && kind === 'Node' ? { ...stored, ...nodeLooks(stored, view) } : stored;
  // The page has only those PersistentVolumes that lack a claim.
  const isGone = !object && kind !== 'PersistentVolume' && state.entries.get(`source/${kind}`)?.state === 'live';
  const line = [object?.health, object?.status, object?.problem, isGone, view.isStale];
  opened.version = JSON.stringify([line, object?.restarts, service?.pods.length]);
  redraw(opened.summary, line, () => (object
    ? [icon(object.health), h('strong', {}, object.status), object.problem !== object.status && object.problem]
    : isGone && 'This object no longer exists.'));

  const machine = kind === 'Node' && view.lab?.nodes.find((node) => node.name === name);
  if (machine) allFaults(opened.faults, machine);
  const claim = view.claims.get(opened.key);
  redraw(opened.volume, claim ?? null, () => claim && facts(claimFacts(claim)));

  const groups = [...relatives(opened.key, object, view), ...connections(view)];
  redraw(opened.related, groups, () => groups.map((group) => links(...group)));
}

/** Lists of `[title, [[key, note, health]]]`. */
function relatives(key, object, view) {
  const podRows = (pods) => pods.map((pod) => [pod.key, pod.status]).sort();
  if (object?.kind === 'Service') return [['Pods', podRows(object.pods)]];
  const claimRows = (claims) => claims.filter(Boolean).map((claim) => [claim.key, claimNote(claim), claim.health]).sort();
  if (key.startsWith('Node/')) {
    const isHere = ({ node }) => `Node//${node}` === key;
    return [['Pods', podRows(view.pods.filter(isHere))], ['Volumes', claimRows([...view.claims.values()].filter(isHere))]];
  }
  if (view.claims.has(key)) return [['Pods', podRows(view.pods.filter((pod) => claimKeys(pod).includes(key)))]];
  if (object?.kind !== 'Pod') return [['Pods', podRows(view.apps.get(key)?.pods ?? [])]];
  const services = view.services.filter((service) => service.pods.includes(object));
  const keys = [object.node && `Node//${object.node}`, object.workload !== key && object.workload];
  return [
    ['Claims', claimRows(claimKeys(object).map((each) => view.claims.get(each)))],
    ['Belongs to', [...keys.filter(Boolean), ...services.map((service) => service.key)].map((each) => [each])],
  ];
}

function connections(view) {
  const { graph } = view.connections;
  const own = selectedApps(view.apps, view.services).filter((key) => !key.startsWith('Service/'));
  if (!graph || !own.length) return [];
  const list = (title, direction, end, other) => {
    const rows = graph.edges.filter((edge) => own.includes(edge[end])).map((edge) => [edge[other], edge.ports]);
    if (own[0].startsWith('Addresses/')) return [title, rows];
    const isRestricted = own.every((key) => graph[direction].includes(key));
    const restricted = rows.length ? '' : `None: a NetworkPolicy restricts its ${direction}.`;
    return [title, rows, isRestricted ? restricted : `No NetworkPolicy restricts its ${direction}.`];
  };
  return [list('Allowed from', 'ingress', 'to', 'from'), list('Allowed to', 'egress', 'from', 'to')];
}

/** `why` puts commands between backticks. */
const withCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part));

function drawWhy({ findings, warnings = [], checked = [], skipped = [] }) {
  const risks = warnings.map((warning) => h('p', {}, h('strong', {}, 'Warning: '), withCode(warning)));
  const notChecked = skipped.length > 0 && h('p.empty', {}, `Not checked: ${skipped.join('; ')}`);
  if (!findings.length) {
    const list = checked.length > 0
      && h('details', {}, h('summary', {}, 'What was checked'), h('ul', {}, checked.map((what) => h('li', {}, what))));
    return [risks, h('p', {}, risks.length ? 'No current failure found.' : 'No problem found.'), list, notChecked];
  }
  return [findings.map(({ path = [], cause, certainty, past, latent, details = [], changes = [], fix }) => h('div.finding', {},
    path.map((step) => h('p.sub', {}, `→ ${step}`)),
    h('p', {}, h('strong', {}, past ? 'Past cause: ' : latent ? 'Warning: ' : certainty === 'Likely' ? 'Likely cause: ' : 'Cause: '), withCode(cause)),
    details.length > 0 && h('pre', {}, details.join('\n')),
    changes.length > 0 && h('pre', {}, changes.join('\n')),
    h('p', {}, h('strong', {}, 'Fix: '), withCode(fix || 'none; the underlying cause is unknown')))), risks, notChecked];
}

function facts(pairs) {
  return h('dl', {}, pairs.map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));
}

function drawUsage(rows) {
  if (!rows.length) return h('p.empty', {}, 'No container is running.');
  return facts(rows.map((row) => [row.name, `${row.millicores}m CPU · ${bytes(row.memory)} memory`]));
}

function drawStatus({ columns, labels, message, containers, conditions }) {
  const isSet = ([name, value]) => name !== 'Name' && !['', '<none>', '<unknown>'].includes(value);
  const tags = Object.entries(labels ?? {}).map(([name, value]) => h('span.tag', {}, value ? `${name}=${value}` : name));
  const explained = (condition) => [condition.status, condition.message || condition.reason].filter(Boolean).join(' · ');
  return [
    message && h('p', {}, message),
    containers.map((container) => h('div.row', {}, icon(container.health), h('span.label', {},
      h('span.name', {}, container.name),
      h('span.sub', {}, container.image.name),
      h('span.sub', {}, [
        container.reason, container.exitCode !== null && `exit code ${container.exitCode}`, container.message,
      ].filter(Boolean).join(' · '))))),
    facts([
      ...columns.filter(isSet),
      ...(tags.length ? [['Labels', tags]] : []),
    ]),
    conditions.length > 0 && [h('h4', {}, 'Conditions'), facts(conditions.map((each) => [each.type, explained(each)]))],
  ];
}

function drawEvents(events) {
  if (!events.length) return h('p.empty', {}, 'No Events.');
  return h('ul.rows', {}, events.map((event) => h('li.row', {},
    h('time', {}, event.time && clock(event.time)),
    h('span.label', {},
      h(`span.name${event.type === 'Warning' ? '.warning' : ''}`, {},
        event.type === 'Warning' && 'Warning: ', event.reason, event.count > 1 && ` ×${event.count}`),
      h('span.sub', {}, event.message)))));
}
