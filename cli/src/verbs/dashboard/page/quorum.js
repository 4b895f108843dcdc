// What the control plane needs for a quorum, from its members and the lab's machines. No DOM.

const list = (names, type) => new Intl.ListFormat('en', { type }).format(names);
export const all = (names) => list(names, 'conjunction');

/** Without an answer from the cluster, the members are the lab's control-plane nodes. */
export function quorumOf(cluster, lab) {
  const machines = new Map(lab?.nodes.map((machine) => [machine.name, machine]));
  const members = cluster.members?.filter((member) => member.votes) ?? lab?.nodes.filter((node) => node.controlPlane);
  const voters = (members ?? []).map(({ name }) => name).sort();
  const needed = Math.floor(voters.length / 2) + 1;
  const intact = voters.filter((name) => !machines.get(name)?.wiped);
  const running = intact.filter((name) => (machines.get(name)?.power ?? 'on') === 'on');
  const cutOff = running.filter((name) => machines.get(name)?.faults.some((fault) => fault.includes('partition')));
  // The lab knows this at once. The cluster takes seconds to tell.
  const lacksMachines = voters.length > 0 && running.length < needed;
  const isLost = lacksMachines || Boolean(cluster.error) || Boolean(cluster.members && !cluster.leader);
  return { voters, needed, intact, running, cutOff, lacksMachines, isLost };
}

/** What brings the quorum back, as a sentence. */
export function remedy({ voters, needed, intact, running, cutOff }) {
  if (!voters.length) return '';
  if (intact.length < needed) {
    const wiped = voters.filter((name) => !intact.includes(name));
    return `Starting a node cannot bring it back after the wipe of ${all(wiped)}: recover the cluster, or create a new lab.`;
  }
  const missing = needed - running.length;
  const away = intact.filter((name) => !running.includes(name));
  if (missing === away.length && missing > 0) return `${all(away)} must return.`;
  if (missing === 1) return `${list(away, 'disjunction')} must return.`;
  if (missing > 1) return `${missing} of ${all(away)} must return.`;
  if (cutOff.length) return `Heal the network of ${all(cutOff)}.`;
  return voters.length === 1 ? `It needs its member ${voters[0]}.` : `It needs ${needed} of its members ${all(voters)}.`;
}

/** What wiping a node does to the control plane, as a sentence; empty if it keeps its quorum. */
export function quorumAfterWipe({ voters, needed, intact, running }, node) {
  if (!intact.includes(node)) return '';
  if (voters.length === 1) return `The cluster is lost for good: ${node} is its only member.`;
  const others = (names) => names.filter((name) => name !== node);
  if (others(intact).length < needed) {
    return `The quorum is lost for good: it needs ${needed} of ${voters.length} members, and only `
      + `${others(intact).length} would keep the data. Start cannot bring it back.`;
  }
  if (others(running).length >= needed) return '';
  const rest = { voters, needed, intact: others(intact), running: others(running), cutOff: [] };
  return `The control plane is left without a quorum: ${remedy(rest)}`;
}
