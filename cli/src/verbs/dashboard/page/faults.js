// The buttons of `trellis-lab dashboard`.

import { get, post } from './api.js';
import { byId, fill, h, reconcile, setText } from './dom.js';
import { deriveView, state } from './model.js';
import { quorumAfterWipe } from './quorum.js';
import { dataAfterWipe, lastKnownInventory } from './volumes.js';

/** A fault changes and moves its node's buttons, so the second half of a double click would hit another one. */
const SETTLE_MILLIS = 1000;
const INVENTORY_MILLIS = 60000;

/** The labels of the faults that are being injected, by their button's key. */
const running = new Map();
/** The nodes whose buttons ignore clicks for now. */
const settling = new Set();

function settle(node) {
  settling.add(node);
  setTimeout(() => {
    settling.delete(node);
    state.changed();
  }, SETTLE_MILLIS);
}

async function inject(key, label, fault) {
  if (running.has(key)) return;
  running.set(key, label);
  fill(byId('toast'));
  state.changed();
  try {
    await post('fault', fault);
  } catch (error) {
    const dismiss = h('button.action', { click: () => fill(byId('toast')) }, 'Dismiss');
    fill(byId('toast'), h('span', {}, `${label}${fault.node ? ` on ${fault.node}` : ''} failed: ${error.message}`), dismiss);
  }
  running.delete(key);
  state.changed();
}

/** `question` gives the text, which may take a while. */
async function ask(key, question) {
  running.set(key, 'Checking');
  state.changed();
  const isConfirmed = confirm(await question());
  running.delete(key);
  state.changed();
  return isConfirmed;
}

/** A button keeps its slot when its action changes, so that Kill becomes Start under the keyboard's focus. */
function renderButtons(parent, node, buttons) {
  const create = () => h('button.action', {
    async click({ currentTarget: { choice } }) {
      const key = `${node}/${choice.key}`;
      if (settling.has(node) || running.has(key)) return;
      if (choice.question && !(await ask(key, choice.question))) return;
      settle(node);
      inject(key, choice.label, { ...choice.fault, node });
    },
  });
  reconcile(parent, buttons.filter(Boolean), create, (button, choice) => {
    const runningLabel = running.get(`${node}/${choice.key}`);
    button.choice = choice;
    button.dataset.action = choice.fault.action;
    button.setAttribute('aria-label', `${choice.label}: ${node}`);
    button.setAttribute('aria-disabled', Boolean(runningLabel) || settling.has(node));
    setText(button, runningLabel ? `${runningLabel}…` : choice.label);
  });
}

const choice = (key, label, action, more = {}) => ({ key, label, fault: { action, ...more } });

function powerChoices({ power, group }) {
  return [
    power === 'off' ? choice('power', 'Start', 'start') : choice('power', 'Kill', 'kill'),
    power === 'on' && choice('pause', 'Pause', 'pause'),
    power === 'paused' && choice('pause', 'Resume', 'resume'),
    power === 'on' && group === null && choice('partition', 'Partition', 'partition'),
  ];
}

/** `machine` is the lab's state of a node, if this is a lab's dashboard. */
export function quickFaults(parent, machine) {
  if (machine || parent.firstChild) renderButtons(parent, machine?.name, machine ? powerChoices(machine) : []);
}

async function wipeQuestion(node) {
  let inventory = null;
  let gap = 'the control plane has no quorum';
  if (!deriveView().quorum.isLost) {
    try {
      inventory = await get(`inventory/${node}`, AbortSignal.timeout(INVENTORY_MILLIS));
    } catch (error) {
      gap = error.message;
    }
  }
  const { quorum, claims } = deriveView();
  const own = [...claims.values()].filter((claim) => claim.node === node);
  const effects = [quorumAfterWipe(quorum, node), ...dataAfterWipe(own, inventory ?? lastKnownInventory(own, gap))];
  return [`Cut the power of ${node} and erase its disk?`, ...effects].filter(Boolean).join('\n\n');
}

export function allFaults(parent, machine) {
  const daemons = [machine.controlPlane && 'control-plane', 'node-agent', 'netd'].filter(Boolean);
  const whileOn = [
    choice('one-way', 'Drop outgoing packets', 'one-way'),
    ...[10, 50].map((percent) => choice(`loss${percent}`, `Lose ${percent}%`, 'loss', { percent })),
    ...[100, 500].map((millis) => choice(`delay${millis}`, `Delay ${millis} ms`, 'delay', { millis })),
    ...daemons.map((daemon) => choice(daemon, `Crash ${daemon}`, 'crash', { daemon })),
  ];
  const wipe = { ...choice('wipe', 'Wipe disk', 'wipe'), question: () => wipeQuestion(machine.name) };
  renderButtons(parent, machine.name, [...powerChoices(machine), ...(machine.power === 'on' ? whileOn : []), wipe]);
}

export function initFaults() {
  byId('heal').addEventListener('click', () => inject('heal', 'Heal', { action: 'heal' }));
}

export function renderHeal(lab) {
  byId('heal').hidden = !lab;
  byId('heal').classList.toggle('needed', Boolean(lab?.nodes.some((node) => node.faults.length)));
  byId('heal').setAttribute('aria-disabled', running.has('heal'));
}
