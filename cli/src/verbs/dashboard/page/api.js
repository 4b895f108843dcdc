// Requests to the dashboard's server. Paths are relative, so each one carries the page's token.

import { state } from './model.js';

export class RequestError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function request(path, options) {
  const response = await fetch(`api/${path}`, options);
  if (!response.ok) throw new RequestError(response.status, (await response.text()).trim());
  return response;
}

/** Aborts when a fault needs a connection. */
let givingWay = new AbortController();

export async function get(path, signal) {
  for (;;) {
    const own = givingWay.signal;
    try {
      return await (await request(path, { signal: AbortSignal.any([own, signal].filter(Boolean)) })).json();
    } catch (error) {
      if (!own.aborted || signal?.aborted) throw error;
    }
  }
}

/** Reads that hang without a quorum can fill the browser's six connections, so they start again behind this request. */
export async function post(path, body) {
  const response = request(path, { method: 'POST', body: JSON.stringify(body), priority: 'high' });
  givingWay.abort();
  givingWay = new AbortController();
  await response;
}

/** Calls `onMessage` for each line of JSON, until the response ends. */
export async function stream(path, signal, onMessage) {
  const response = await request(path, { signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = chunk.value.split('\n');
    lines[0] = rest + lines[0];
    rest = lines.pop();
    for (const line of lines) onMessage(JSON.parse(line));
  }
}

/** Ends early if `signal` aborts. */
export function sleep(millis, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener('abort', end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : millis);
    signal.addEventListener('abort', end);
  });
}

/** Like `repeat`, for a question to the cluster: it is asked again at once when the quorum is lost or returns. */
export async function poll(signal, pauseMillis, task) {
  while (!signal.aborted) await repeat(AbortSignal.any([signal, state.era.signal]), pauseMillis, task);
}

/**
 * Repeats `task` with a pause, until `signal` aborts. It stops while the tab is hidden, because browsers share six
 * connections among all tabs.
 */
export async function repeat(signal, pauseMillis, task) {
  while (!signal.aborted) {
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
      continue;
    }
    const attempt = new AbortController();
    const abort = () => attempt.abort();
    signal.addEventListener('abort', abort);
    document.addEventListener('visibilitychange', abort);
    await task(attempt.signal);
    signal.removeEventListener('abort', abort);
    document.removeEventListener('visibilitychange', abort);
    if (!attempt.signal.aborted) await sleep(pauseMillis, signal);
  }
}
