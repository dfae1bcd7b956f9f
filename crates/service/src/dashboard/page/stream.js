// Reads the node's server-sent events. `EventSource` would neither notice a silent stream, nor say why it was refused.

import { isSignedOut, REQUEST_TIMEOUT, reasonOf, request } from "./request.js";

/** @typedef {{ reason: string, isStarting: boolean }} Refusal */
/** @typedef {(name: string, json: string) => void} Listener */

/** Milliseconds of silence after which a stream is replaced. The node sends several events a second. */
const SILENCE_MAX = 5000;
/** Shortest time between two attempts. */
const RETRY_INTERVAL = 1000;

/**
 * Reads one stream to its end.
 * @param {AbortSignal} stop @param {Listener} onEvent @returns {Promise<Refusal | null>}
 */
async function read(stop, onEvent) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), REQUEST_TIMEOUT);
  const response = await request("events", AbortSignal.any([stop, silence.signal]));
  // Only a node that has not started yet asks the browser to refresh.
  if (!response.ok || !response.body) return { reason: await reasonOf(response), isStarting: response.headers.has("refresh") };
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    clearTimeout(timer);
    timer = setTimeout(() => silence.abort(), SILENCE_MAX);
    const { done, value } = await reader.read();
    if (done) return null;
    const events = (rest + value).split("\n\n");
    rest = events.pop() ?? "";
    for (const event of events) {
      const [, name, json] = /^event: (\w+)\ndata: (.*)$/s.exec(event) ?? [];
      if (name) onEvent(name, json);
    }
  }
}

/**
 * Opens one stream after another, until `stop` is aborted or the user is signed out.
 * @param {AbortSignal} stop @param {Listener} onEvent @param {(refusal: Refusal | null) => void} onEnd
 */
export async function follow(stop, onEvent, onEnd) {
  while (!stop.aborted && !isSignedOut) {
    const pause = new Promise((resolve) => setTimeout(resolve, RETRY_INTERVAL));
    const refusal = await read(stop, onEvent).catch(() => null);
    if (!stop.aborted) onEnd(refusal);
    await pause;
  }
}
