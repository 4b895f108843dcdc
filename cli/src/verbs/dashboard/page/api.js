// Requests to the dashboard's server. Paths are relative, so each one carries the page's token.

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

export async function get(path, signal) {
  return (await request(path, { signal })).json();
}

export async function post(path, body) {
  await request(path, { method: 'POST', body: JSON.stringify(body) });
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

export const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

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
    if (!attempt.signal.aborted) await sleep(pauseMillis);
  }
}
