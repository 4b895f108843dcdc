// The buttons of `trellis-lab dashboard`.

import { post } from './api.js';
import { byId, fill, h, reconcile, setText } from './dom.js';
import { state } from './model.js';

/** The keys of the buttons whose fault is being injected. */
const running = new Set();

async function inject(key, label, fault) {
  if (running.has(key)) return;
  running.add(key);
  fill(byId('toast'));
  state.changed();
  try {
    await post('fault', fault);
  } catch (error) {
    const dismiss = h('button.action', { click: () => fill(byId('toast')) }, 'Dismiss');
    fill(byId('toast'), h('span', {}, `${label} failed: ${error.message}`), dismiss);
  }
  running.delete(key);
  state.changed();
}

/** A button keeps its slot when its action changes, so that Kill becomes Start under the keyboard's focus. */
function renderButtons(parent, node, buttons) {
  const create = () => h('button.action', {
    click({ currentTarget: { choice } }) {
      if (choice.question && !confirm(choice.question)) return;
      inject(`${node}/${choice.key}`, `${choice.label} on ${node}`, { ...choice.fault, node });
    },
  });
  reconcile(parent, buttons.filter(Boolean), create, (button, choice) => {
    const isRunning = running.has(`${node}/${choice.key}`);
    button.choice = choice;
    button.dataset.action = choice.fault.action;
    button.setAttribute('aria-label', `${choice.label}: ${node}`);
    button.setAttribute('aria-disabled', isRunning);
    setText(button, isRunning ? `${choice.label}…` : choice.label);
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

export function allFaults(parent, machine) {
  const daemons = [machine.controlPlane && 'control-plane', 'node-agent', 'netd'].filter(Boolean);
  const whileOn = [
    choice('one-way', 'Drop outgoing packets', 'one-way'),
    ...[10, 50].map((percent) => choice(`loss${percent}`, `Lose ${percent}%`, 'loss', { percent })),
    ...[100, 500].map((millis) => choice(`delay${millis}`, `Delay ${millis} ms`, 'delay', { millis })),
    ...daemons.map((daemon) => choice(daemon, `Crash ${daemon}`, 'crash', { daemon })),
  ];
  const question = `Cut the power of ${machine.name} and erase its disk, including its volumes?`;
  const wipe = { ...choice('wipe', 'Wipe disk', 'wipe'), question };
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
