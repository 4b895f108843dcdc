// Workloads with their Services, and an arrow for each connection that a NetworkPolicy allows.

import { byId, count, fill, h, icon, plural, reconcile, redraw, setText, svg } from './dom.js';
import { state } from './model.js';

/** With more arrows than this, only those of the selected workload are drawn. */
const MAX_ARROWS = 60;
const FIRST_APPS = 10;

let showAll = false;
let arrows = [];

export function initApps() {
  byId('more-apps').addEventListener('click', () => {
    showAll = !showAll;
    state.changed();
  });
  new ResizeObserver(drawArrows).observe(byId('layers'));
}

export function renderApps(view) {
  const shown = new Set(view.shownApps.map((app) => app.key));
  const isInView = (key) => shown.has(key) && view.apps.get(key).kind !== 'Addresses';
  const isOwn = (key) => view.marks.get(key) === 'own';
  const allowed = (view.connections.graph?.edges ?? []).filter((edge) => isInView(edge.from) || isInView(edge.to));
  const isCrowded = allowed.length > MAX_ARROWS;
  const edges = isCrowded ? allowed.filter((edge) => isOwn(edge.from) || isOwn(edge.to)).slice(0, MAX_ARROWS) : allowed;
  arrows = edges.map((edge) => ({ ...edge, isOwn: isOwn(edge.from) || isOwn(edge.to) }));

  const layers = assignLayers(edges);
  const update = (element, app) => updateApp(element, app, view);
  const columns = layers.map((keys, index) => ({ key: index, apps: keys.map((key) => view.apps.get(key)) }));
  byId('graph-scroll').hidden = !edges.length;
  reconcile(byId('layers'), columns, () => h('div.layer'), (column, { apps }) => {
    reconcile(column, apps, () => h('div'), update);
  });

  const connected = new Set(layers.flat());
  const others = view.shownApps.filter((app) => !connected.has(app.key) && app.kind !== 'Addresses');
  reconcile(byId('apps'), showAll ? others : others.slice(0, FIRST_APPS), () => h('div'), update);
  byId('more-apps').hidden = others.length <= FIRST_APPS;
  setText(byId('more-apps'), showAll ? 'Show fewer' : `Show all ${count(others.length)}`);
  setText(byId('policy-note'), policyNote(view.connections, isCrowded && allowed.length));
  drawArrows();
}

function policyNote({ policies, namespace, unknown, error, namespaceLabelsHidden }, tooMany) {
  if (error) return `Connections are not shown: ${error}`;
  if (unknown) return 'Connections are unknown without the lists of Pods and NetworkPolicies.';
  if (policies === undefined) return '';
  if (!policies) return `No NetworkPolicy${namespace ? ` in ${namespace}` : ''}: every connection is allowed.`;
  return [
    tooMany ? `Policies allow ${plural(tooMany, 'connection')}: select a workload, or filter, to see arrows.`
      : 'Arrows show what NetworkPolicies allow. Unrestricted workloads may all connect.',
    namespace && `Peers outside ${namespace} are not shown.`,
    namespaceLabelsHidden && 'Rules that select Namespaces by label may be missing.',
  ].filter(Boolean).join(' ');
}

/** Columns from left to right, so that arrows point right unless they close a cycle. */
function assignLayers(edges) {
  const targets = new Map(edges.flatMap((edge) => [[edge.from, []], [edge.to, []]]));
  for (const edge of edges) targets.get(edge.from).push(edge.to);
  const hasSource = new Set(edges.map((edge) => edge.to));
  const startRank = (key) => (key.startsWith('Addresses/') ? 0 : 1 + Number(hasSource.has(key)));
  const order = [];
  const seen = new Set();
  const visit = (key) => {
    if (seen.has(key)) return;
    seen.add(key);
    targets.get(key).forEach(visit);
    order.unshift(key);
  };
  [...targets.keys()].sort().sort((a, b) => startRank(a) - startRank(b)).forEach(visit);

  const depth = new Map(order.map((key) => [key, 0]));
  const layers = [];
  order.forEach((key, position) => {
    (layers[depth.get(key)] ??= []).push(key);
    for (const target of targets.get(key).filter((other) => order.indexOf(other) > position)) {
      depth.set(target, Math.max(depth.get(target), depth.get(key) + 1));
    }
  });
  return layers.map((keys) => keys.sort());
}

function updateApp(element, app, view) {
  const mark = view.marks.get(app.key);
  const isRange = app.kind === 'Addresses';
  element.className = `app ${app.health} ${isRange ? 'range' : ''} ${mark ? `mark-${mark}` : ''}`;
  const services = app.services.map(({ key, name, ports, health }) => ({ key, name, ports, health }));
  const restricted = [app.ingress && 'in', app.egress && 'out'].filter(Boolean).join(' and ');
  const selected = [app, ...services].find((each) => each.key === state.selected)?.key;
  const ports = (list) => (list?.length ? `:${list.join(', ')}` : '');
  const button = (selector, key, ...children) =>
    h(selector, { 'data-key': key, 'aria-current': key === selected && 'true' }, children);

  redraw(element, [app.health, app.status, app.ports, services, restricted, selected], () => [
    services.length > 0 && h('div.services', {}, services.map((service) => button(
      `button.service.${service.health}`, service.key,
      h('span.unseen', {}, 'Service '), service.health !== 'ok' && icon(service.health),
      h('span.name', {}, service.name), h('span.ports', {}, ports(service.ports)),
    ))),
    button('button.workload', app.key,
      !isRange && icon(app.health),
      h('span.label', {},
        h('span.name', { title: `${app.kind} ${app.name}` }, app.name),
        h('span.sub', {}, isRange ? 'Not a Pod' : `${app.namespace} · ${app.kind}`)),
      h('span.status', {}, app.kind === 'Pod' ? '' : app.status ?? ports(app.ports))),
    restricted && h('div.restricted', {}, `Restricted: ${restricted}`),
  ]);
}

function drawArrows() {
  const canvas = byId('edges');
  const origin = byId('graph').getBoundingClientRect();
  const boxes = new Map();
  [...byId('layers').children].forEach((column, layer) => {
    for (const [key, element] of column.keyed) {
      const { left, top, width, height } = element.getBoundingClientRect();
      boxes.set(key, { x: left - origin.left, y: top - origin.top, width, height, layer });
    }
  });
  const signature = JSON.stringify([arrows, [...boxes]]);
  if (canvas.signature === signature) return;
  canvas.signature = signature;

  const head = (id) => svg('marker', {
    id, viewBox: '0 0 10 10', refX: 9, refY: 5, markerWidth: 9, markerHeight: 9, markerUnits: 'userSpaceOnUse',
    orient: 'auto',
  }, svg('path', { d: 'M0 0L10 5L0 10z' }));
  const isStacked = getComputedStyle(byId('layers')).flexDirection === 'column';
  const place = (arrow, index) => (isStacked ? routeBeside(arrow, index, boxes) : route(arrow, boxes, origin.height));
  const routes = arrows.map((arrow, index) => ({ arrow, ...place(arrow, index) }));
  const group = (arrow, child) => svg('g', { class: arrow.isOwn ? 'edge own' : 'edge' }, child);
  fill(canvas, svg('defs', {}, head('head'), head('own-head')),
    routes.map(({ arrow, path }) =>
      group(arrow, svg('path', { d: path, 'marker-end': `url(#${arrow.isOwn ? 'own-head' : 'head'})` }))),
    routes.map(({ arrow, label }) => group(arrow, svg('text', label, shorten(arrow.ports)))));
}

const shorten = (ports) => (ports.length > 18 ? `${ports.slice(0, 17)}…` : ports);

/** On a narrow screen the boxes form one column, and the arrows run in lanes to its right. */
function routeBeside(arrow, index, boxes) {
  const end = (key) => {
    const box = boxes.get(key);
    const touching = arrows.filter((each) => each.from === key || each.to === key);
    return [box.x + box.width, box.y + (box.height * (touching.indexOf(arrow) + 1)) / (touching.length + 1)];
  };
  const [[x1, y1], [x2, y2]] = [end(arrow.from), end(arrow.to)];
  const lane = x1 + 112 - 6 * (index % 7);
  return { path: `M${x1} ${y1}H${lane}V${y2}H${x2}`, label: { x: x2 + 12, y: y2 - 4, class: 'beside' } };
}

/** Between neighbouring columns an arrow is direct. Longer ones pass above the boxes, and those that point left below. */
function route(arrow, boxes, height) {
  const [from, to] = [boxes.get(arrow.from), boxes.get(arrow.to)];
  const isForward = (each) => boxes.get(each.from).layer < boxes.get(each.to).layer;
  const forward = isForward(arrow);
  // Arrows that share a side of a box are spread along it, in the order of their other ends.
  const slot = (end, other, box) => {
    const level = (each) => {
      const span = boxes.get(each.to).layer - boxes.get(each.from).layer;
      return span > 1 ? -span : boxes.get(each[other]).y + (span < 0 ? height : 0);
    };
    const siblings = arrows.filter((each) => each[end] === arrow[end]).sort((a, b) => level(a) - level(b));
    return box.y + (box.height * (siblings.indexOf(arrow) + 1)) / (siblings.length + 1);
  };
  const [x1, y1] = [from.x + from.width, slot('from', 'to', from)];
  const [x2, y2] = [to.x, slot('to', 'from', to)];
  if (to.layer === from.layer + 1) {
    const middle = (x1 + x2) / 2;
    const path = `M${x1} ${y1}C${middle} ${y1} ${middle} ${y2} ${x2} ${y2}`;
    return { path, label: { x: middle, y: (y1 + y2) / 2 - 6 } };
  }
  const lane = 12 + 7 * ((from.layer + to.layer) % 3);
  const y = forward ? lane + 6 : height - lane;
  const turn = forward ? 44 : 0;
  const path = `M${x1} ${y1}C${x1 + 28} ${y1} ${x1 + (forward ? 16 : 28)} ${y} ${x1 + turn} ${y}H${x2 - turn}`
    + `C${x2 - (forward ? 16 : 28)} ${y} ${x2 - 28} ${y2} ${x2} ${y2}`;
  return { path, label: { x: forward ? x2 - 100 : x1 - 60, y: y - 4 } };
}
