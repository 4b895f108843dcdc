// Claims and their volumes, in words and as rows.

import { h } from './dom.js';
import { all } from './quorum.js';

const MOBILITY = {
  local: 'local: stays on its node',
  pinned: 'stays on its node',
  stays: 'stays on a dead node',
  follows: 'follows its Pod',
  shared: 'shared: any node can mount it',
  unknown: '',
};

/** What is happening to the volume; empty if it is at rest. */
export function describeProgress({ progress, node, previous }) {
  if (progress === 'awaited') return `its Pod waits for ${node}`;
  if (progress === 'detaching') return `detaching from ${node}`;
  if (progress === 'attaching') return previous ? `moving from ${previous} to ${node}` : `attaching to ${node}`;
  return '';
}

const healthOf = ({ progress, health }) => (progress ? { awaited: 'bad' }[progress] ?? 'pending' : health);

/** A row of a node's card. */
export function volumeButton(claim) {
  const { key, namespace, name, size, mobility, progress, previous, reason } = claim;
  const title = `Claim ${namespace}/${name}: ${reason}`;
  return h(`button.volume.${healthOf(claim)}`, { 'data-key': key, title, 'data-mobility': mobility },
    h('span.disk', { role: 'img', 'aria-label': 'Volume' }),
    h('span.label', {},
      h('span.name', {}, name),
      h('span.sub', {}, [size, claim.class].filter(Boolean).join(' · ')),
      h('span.sub', {}, MOBILITY[mobility]),
      progress ? h('span.note', {}, describeProgress(claim)) : previous && h('span.sub', {}, `moved from ${previous}`)));
}

/** A line inside a Pod. */
export function claimLine(pod, claim) {
  const isElsewhere = claim.node && claim.node !== pod.node;
  let note = isElsewhere && `on ${claim.node}`;
  if (claim.progress === 'awaited') note = `waits for its volume on ${claim.node}`;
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
  [claim.size, describeProgress(claim) || MOBILITY[claim.mobility] || claim.status].filter(Boolean).join(' · ');

const MAX_NAMED = 10;

function named(claims) {
  const names = claims.slice(0, MAX_NAMED).map(({ namespace, name }) => `${namespace}/${name}`);
  return all(claims.length > MAX_NAMED ? [...names, `${claims.length - MAX_NAMED} more`] : names);
}

/** What wiping a node does to the data of these claims, which are all that it has, as sentences. */
export function volumesAfterWipe(claims, seesAll) {
  const local = claims.filter(({ mobility }) => mobility === 'local');
  const pinned = claims.filter(({ mobility }) => mobility === 'pinned');
  const network = claims.filter((claim) => !local.includes(claim) && !pinned.includes(claim));
  return [
    local.length > 0 && `These local volumes are lost: ${named(local)}.`,
    pinned.length > 0 && `These volumes are lost if their driver keeps them on this node: ${named(pinned)}.`,
    !seesAll && 'Local volumes that this page does not show are lost too.',
    seesAll && !local.length && !pinned.length && 'The page shows no local volume on it.',
    'Any retained volume, volume in the trash, and hostPath or emptyDir data on it is lost.',
    network.length > 0 && `These network disks keep their data: ${named(network)}.`,
  ].filter(Boolean);
}
