// Builds elements. Strings only ever become text nodes and attribute values.

/** The symbol and the word of each health, so that nothing depends on colour. */
export const HEALTH = {
  ok: { symbol: '✓', word: 'Ready' },
  pending: { symbol: '…', word: 'Waiting' },
  bad: { symbol: '✕', word: 'Failing' },
  lost: { symbol: '?', word: 'Lost' },
  done: { symbol: '–', word: 'Done' },
  unknown: { symbol: '·', word: 'Unknown' },
  fault: { symbol: '!', word: 'Fault' },
};

export const byId = (id) => document.getElementById(id);

const isPresent = (value) => value !== null && value !== undefined && value !== false && value !== '';

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element.addEventListener(name, value);
    else if (isPresent(value)) element.setAttribute(name, value === true ? '' : value);
  }
  return fill(element, children);
}

/** `h('p.note', {title: 'x', click: handler}, 'text')` */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(' ');
  return build(element, attributes, children);
}

export function svg(tag, attributes = {}, ...children) {
  return build(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

export function fill(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter(isPresent));
  return element;
}

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Calls `draw` only if `input` differs from the last call's, which keeps focus and selected text. */
export function redraw(element, input, draw) {
  const signature = JSON.stringify(input);
  if (element.signature === signature) return;
  element.signature = signature;
  const focused = element.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
  fill(element, draw());
  if (focused) findButton(element, focused)?.focus({ preventScroll: true });
}

export function findButton(parent, key) {
  return parent.querySelector(`[data-key="${CSS.escape(key)}"]`);
}

/** Makes `parent` have one child for each item, in order. Children are reused by `item.key`. */
export function reconcile(parent, items, create, update) {
  const old = parent.keyed ?? new Map();
  parent.keyed = new Map(items.map((item) => [item.key, old.get(item.key) ?? create(item)]));
  for (const [key, element] of old) {
    if (!parent.keyed.has(key)) element.remove();
  }
  let next = parent.firstChild;
  for (const item of items) {
    const element = parent.keyed.get(item.key);
    if (element === next) next = next.nextSibling;
    else parent.insertBefore(element, next);
    update?.(element, item);
  }
}

export function icon(health) {
  return h(`span.icon.${health}`, { role: 'img', 'aria-label': HEALTH[health].word }, HEALTH[health].symbol);
}

export const count = (number) => number.toLocaleString('en');
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
export const clock = (millis) => new Date(millis).toLocaleTimeString('en-GB');

export function bytes(amount) {
  if (amount >= 2 ** 30) return `${(amount / 2 ** 30).toFixed(1)} GiB`;
  return amount >= 2 ** 20 ? `${Math.round(amount / 2 ** 20)} MiB` : `${Math.round(amount / 2 ** 10)} KiB`;
}
