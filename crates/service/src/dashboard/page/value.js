// The dialog that shows one key, and the texts that it shares with the key list.

import { byId, formatBytes, formatCount, formatDuration, formatTime, setText, showFacts } from "./dom.js";
import { moveTo } from "./place.js";
import { NOT_RESPONDING, get } from "./request.js";

/**
 * @typedef {object} Entry A key as `keys.rs` describes it. Without a type, it does not exist or could not be read.
 * @property {string} [type]
 * @property {number} [length] A collection's size.
 * @property {number | null} [ttl_seconds]
 * @property {boolean} [is_complete]
 * @property {string | null} [outdated] Why the node may lack recent writes.
 * @property {string} [error]
 */

/**
 * The command that reads each Redis type, and what the type contains, in singular and plural.
 * @type {Record<string, [string, string, string?]>}
 */
const COLLECTIONS = {
  hash: ["HSCAN", "field"],
  list: ["LRANGE", "element"],
  set: ["SSCAN", "member"],
  zset: ["ZRANGE", "member"],
  stream: ["XRANGE", "entry", "entries"],
};

const REFRESH_INTERVAL = 1000;

const dialog = /** @type {HTMLDialogElement} */ (byId("value"));
// This event is asynchronous, so another key may have been opened since.
dialog.addEventListener("close", () => dialog.open || moveTo({ key: null }));

let lastRequest = 0;

/** @param {Entry} entry */
export function lengthOf({ type = "", length }) {
  return length == null ? "" : formatCount(length, COLLECTIONS[type][1], COLLECTIONS[type][2]);
}

/** @param {Entry} entry */
export const ttlOf = ({ ttl_seconds: ttl }) => (ttl == null ? "" : formatDuration(ttl));

/** @param {Entry} entry */
function noteOn({ type, error, is_complete: isComplete }) {
  if (!type) return error ?? "This node has no such key.";
  if (type in COLLECTIONS) return `To read its contents, use ${COLLECTIONS[type][0]} on the Redis port.`;
  return isComplete ? "" : "Only the first 64 KiB are shown. To save the whole value, set CORACLE_ENDPOINTS to this cluster, and run:";
}

/** Opens the dialog and keeps it up to date, or closes it for `null`. @param {string | null} key */
export async function showValue(key) {
  const ownRequest = ++lastRequest;
  if (key === null) return dialog.close();
  const found = await get("key", { key });
  if (ownRequest !== lastRequest) return;
  moveTo({ key }, true);
  fill(key, found);
  dialog.showModal();
  const refresh = async () => {
    const isShown = () => ownRequest === lastRequest && dialog.open;
    const latest = isShown() && !document.hidden && (await get("key", { key }));
    if (!isShown()) return;
    if (latest?.isUnanswered) warn(NOT_RESPONDING);
    else if (latest) fill(key, latest);
    setTimeout(refresh, REFRESH_INTERVAL);
  };
  setTimeout(refresh, REFRESH_INTERVAL);
}

/** @param {string | null} [reason] */
const warn = (reason) => setText(byId("value-outdated"), reason ? `This may be out of date: ${reason}.` : "");

/** @param {string} key @param {Entry & Record<string, any>} found */
function fill(key, found) {
  setText(byId("value-title"), (found.key ?? key) || "(empty)");
  showFacts(byId("value-facts"), [
    ["Type", found.type],
    ["Size", found.bytes == null ? lengthOf(found) : formatBytes(found.bytes)],
    ["TTL", ttlOf(found)],
    ["Lease", found.lease],
    ["Version", found.version],
    ["Created at revision", found.created],
    ["Modified at revision", found.modified],
    ["Read at", found.type && formatTime(Date.now())],
  ]);
  warn(found.outdated);
  setText(byId("value-text"), found.value ?? "");
  setText(byId("value-note"), noteOn(found));
  // Shells differ in how they escape quotes and backslashes between quotes, so `coracle` decodes those.
  const quoted = (found.key ?? key).replace(/'|\\(?!x[0-9a-f]{2})/g, (/** @type {string} */ character) => (character === "'" ? "\\x27" : "\\x5c"));
  const options = found.outdated ? "--stale --escaped" : "--escaped";
  setText(byId("value-command"), found.is_complete === false ? `coracle get ${options} -- '${quoted}' > value` : "");
}
