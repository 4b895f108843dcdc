// Claims and their volumes, in words and as rows.

import { h } from './dom.js';
import { all } from './quorum.js';

const MOBILITY = {
  local: 'local: stays on its node',
  pinned: 'stays on its node',
  stays: 'stays on a dead node',
  follows: 'follows its Pod',
  tied: 'stays: its Pod may run nowhere else',
  shared: 'shared: any node can mount it',
  unknown: '',
};

/** What is happening to the volume; empty if it is at rest. */
export function describeProgress({ progress, node, previous, mobility, loss }) {
  if (loss) return loss;
  if (progress === 'awaited' && mobility === 'follows') return `on ${node} until another node can run its Pod`;
  if (progress === 'awaited') return `its Pod waits for ${node}`;
  if (progress === 'detaching') return `detaching from ${node}`;
  if (progress === 'attaching') return previous ? `moving from ${previous} to ${node}` : `attaching to ${node}`;
  return '';
}

const describeMobility = ({ mobility, phase }) => (phase ? `${phase}: it has no claim` : MOBILITY[mobility]);

const healthOf = ({ progress, health }) => (progress ? { awaited: 'bad' }[progress] ?? 'pending' : health);

/** A row of a node's card. */
export function volumeButton(claim) {
  const { key, namespace, name, size, mobility, previous, reason } = claim;
  const title = `${namespace ? `Claim ${namespace}/` : 'Volume '}${name}: ${claim.loss ?? reason}`;
  const note = describeProgress(claim);
  return h(`button.volume.${healthOf(claim)}`, { 'data-key': key, title, 'data-mobility': mobility },
    h('span.disk', { role: 'img', 'aria-label': 'Volume' }),
    h('span.label', {},
      h('span.name', {}, name),
      h('span.sub', {}, [size, claim.class].filter(Boolean).join(' · ')),
      !claim.loss && h('span.sub', {}, describeMobility(claim)),
      note ? h('span.note', {}, note) : previous && h('span.sub', {}, `moved from ${previous}`)));
}

/** What a Pod waits for while its volume is on a dead node. */
function describeWait({ mobility, node }) {
  if (mobility === 'tied') return `waits for ${node}: its nodeSelector or affinity allows no other node`;
  return mobility === 'follows' ? 'waits to move to another node' : `waits for its volume on ${node}`;
}

/** A line inside a Pod. */
export function claimLine(pod, claim) {
  const isElsewhere = claim.node && claim.node !== pod.node;
  let note = isElsewhere && `on ${claim.node}`;
  if (claim.loss) note = 'data lost';
  else if (claim.progress === 'awaited') note = describeWait(claim);
  else if (claim.progress) note = describeProgress(claim);
  return h(`span.claim.${healthOf(claim)}`, {}, h('span.disk', { role: 'img', 'aria-label': 'Claim' }),
    h('span', {}, claim.name, note && [' ', h('span.note', {}, note)]));
}

/** Pairs of a name and a value, for the claim's panel. */
export function claimFacts(claim) {
  const follows = { follows: 'Yes', shared: 'Yes', unknown: 'Unknown' }[claim.mobility] ?? 'No';
  return [
    ['Size', claim.size],
    ['Class', claim.class || 'none'],
    ['Node', claim.node ?? 'none'],
    ['Moved from', claim.previous],
    ['Follows its Pod', `${follows}: ${claim.reason}`],
    ['Now', describeProgress(claim)],
  ].filter(([, value]) => value);
}

export const claimNote = (claim) =>
  [claim.size, describeProgress(claim) || describeMobility(claim) || claim.status].filter(Boolean).join(' · ');

const MAX_NAMED = 30;

const limited = (names) =>
  (names.length > MAX_NAMED ? [...names.slice(0, MAX_NAMED), `${names.length - MAX_NAMED} more`] : names);
const fullName = ({ namespace, name }) => (namespace ? `${namespace}/${name}` : name);
const isOnNode = ({ mobility }) => mobility === 'local' || mobility === 'pinned';

/** Stands in for the lab's inventory of a node, which is missing for the reason `gap`. */
export const lastKnownInventory = (claims, gap) =>
  ({ gap, data: claims.filter(isOnNode).map((claim) => `${claim.namespace ? 'claim' : 'volume'} ${fullName(claim)}`) });

/** What wiping a node with these claims and this inventory does to data, as paragraphs. */
export function dataAfterWipe(claims, { data, gap }) {
  const named = (some) => all(limited(some.map(fullName)));
  const pinned = claims.filter(({ mobility }) => mobility === 'pinned');
  const network = claims.filter((claim) => !isOnNode(claim));
  return [
    data.length > 0 && ['This data is lost:', ...limited(data)].join('\n• '),
    !data.length && !gap && 'No data was found on it.',
    gap && `Its disk was not fully searched (${gap}). Any other volume, trash, backup or file on it is lost too.`,
    pinned.length > 0 && `These survive only if their driver keeps them off this node: ${named(pinned)}.`,
    network.length > 0 && `These network disks keep their data: ${named(network)}.`,
  ].filter(Boolean);
}
