// A Pod's live log.

import { repeat, stream } from './api.js';
import { fill, h, setText } from './dom.js';

const MAX_LINES = 2000;
const RETRY_MILLIS = 3000;
const TERMINAL_COLOURS = /\u001b\[[0-9;]*m/g;
const UNMASKED = 'You may not read this Pod’s Secrets, so their values cannot be masked here.';

/** Follows the log until `closed` aborts. */
export function logViewer(pod, closed) {
  const output = h('pre.log', { tabindex: 0, role: 'log', 'aria-live': 'off', 'aria-label': `Log of ${pod.name}` });
  const note = h('p.empty');
  const container = h('select', { 'aria-label': 'Container', change: follow },
    pod.containers.map(({ name }) => h('option', { value: name }, name)));
  const previous = h('input', { type: 'checkbox', change: follow });
  const withHealth = (health) => pod.containers.find((each) => each.health === health);
  container.value = (withHealth('bad') ?? withHealth('ok') ?? withHealth('pending') ?? pod.containers[0]).name;

  let current = new AbortController();
  closed.addEventListener('abort', () => current.abort());

  function append(lines) {
    const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 24;
    output.append(...lines.map((line) => h('span', {}, `${line.replace(TERMINAL_COLOURS, '')}\n`)));
    for (let excess = output.childElementCount - MAX_LINES; excess > 0; excess--) output.firstChild.remove();
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  }

  // A stream ends with its container. The next attempt finds the restarted one.
  async function attempt(signal) {
    const path = `logs/${pod.namespace}/${pod.name}/${container.value}/${previous.checked ? 'previous' : 'current'}`;
    let isFirst = true;
    const show = ({ lines, unmasked, error }) => {
      setText(note, error ?? (unmasked ? UNMASKED : ''));
      if (!lines) return;
      const signature = lines.join('\n');
      // A finished log comes again unchanged; leave the reader's place in it.
      if (!isFirst || output.signature !== signature) {
        if (isFirst) fill(output);
        output.signature = isFirst ? signature : null;
        append(lines);
      }
      isFirst = false;
    };
    try {
      await stream(path, signal, show);
    } catch (error) {
      if (!signal.aborted) setText(note, error.message);
    }
  }

  function follow() {
    current.abort();
    current = new AbortController();
    output.signature = null;
    fill(output);
    setText(note, '');
    repeat(current.signal, RETRY_MILLIS, attempt);
  }

  follow();
  return [h('div.controls', {}, container, h('label', {}, previous, ' Previous run')), output, note];
}
