// The key browser. Keys and values are escaped as in the CLI: \xNN is the byte with that number.

import { byId, element, formatBytes, formatCount, formatDuration, keepChildren, setAttribute, setText, showFacts } from "./dom.js";

/** Milliseconds between the last keystroke and the search. */
const SEARCH_AFTER = 200;
const REFRESH_INTERVAL = 1000;
const REQUEST_TIMEOUT = 10_000;
/** What each Redis type contains, in singular and plural, and the command that reads it. */
const COLLECTIONS = {
  hash: [["field"], "HSCAN"],
  list: [["element"], "LRANGE"],
  set: [["member"], "SSCAN"],
  zset: [["member"], "ZRANGE"],
  stream: [["entry", "entries"], "XRANGE"],
};

let prefix = "";
/** First key of each page after the first, up to the current page. */
let pages = [];
let shown = { entries: [] };
let timer = null;
/** Counts requests, so that a late response cannot replace a newer one. */
let requests = 0;
let isInView = false;

/** Returns a route's JSON, or an object with an `error`. */
async function get(route, parameters) {
  try {
    const options = { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT) };
    // Unlike a relative URL, this omits any credentials in the page's address, which `fetch` rejects.
    const response = await fetch(new URL(`${route}?${new URLSearchParams(parameters)}`, location.origin + location.pathname), options);
    return response.ok ? await response.json() : { error: await response.text() };
  } catch {
    return { error: "The node is not responding." };
  }
}

async function refresh() {
  clearTimeout(timer);
  if (requests === 0 || (isInView && !document.hidden)) {
    const request = ++requests;
    const page = await get("folder", { prefix, from: pages.at(-1) ?? "" });
    if (request !== requests) return;
    shown = { entries: [], ...page };
    show();
  }
  clearTimeout(timer);
  timer = setTimeout(refresh, REFRESH_INTERVAL);
}

function open(newPrefix, newPages = []) {
  [prefix, pages] = [newPrefix, newPages];
  byId("key-search").value = prefix;
  byId("key-next").disabled = true;
  byId("key-list").scrollTop = 0;
  refresh();
}

/** Returns the folders that lead to the prefix, starting at the root. `folder.rs` defines the separators. */
function path() {
  const separators = prefix.matchAll(prefix.startsWith("!") ? /[/:]|(?<!!)!/g : /[/:]/g);
  return ["", ...[...separators].filter(({ index }) => index > 0).map(({ index }) => prefix.slice(0, index + 1))];
}

/** Returns a readable name for the folders that hold Redis databases other than 0. */
function databaseName(folder) {
  if (folder === "!redis!") return "Other Redis databases";
  const number = /^!redis!d(\d+):$/.exec(folder)?.[1];
  return number && `Database ${number}`;
}

function show() {
  const { entries, next, error } = shown;
  const folders = path();
  const createCrumb = (folder) => {
    const name = folder ? (databaseName(folder) ?? folder.slice(folders[folders.indexOf(folder) - 1].length)) : "All keys";
    return element("button", { type: "button", click: () => open(folder) }, name);
  };
  keepChildren(byId("key-path"), folders, (folder) => folder, createCrumb, () => {});
  keepChildren(byId("keys"), entries, ({ key, type }) => `${type} ${key}`, createRow, (row, entry) => updateRow(row, entry, folders.at(-1)));
  const subfolders = entries.filter(({ type }) => type === "folder").length;
  const counts = [[subfolders, "folder"], [entries.length - subfolders, "key"]].filter(([count]) => count > 0);
  const contents = counts.map(([count, noun]) => formatCount(count, noun)).join(", ") || "No keys";
  setText(byId("key-state"), error ?? (next || pages.length > 0 ? `Page ${pages.length + 1}: ${contents}` : contents));
  byId("key-next").disabled = !next;
  byId("key-previous").disabled = pages.length === 0;
}

function createRow({ key, type }) {
  const click = () => (type === "folder" ? open(key) : showValue(shown.entries.find((entry) => entry.key === key)));
  return element(
    "tr",
    { "data-type": type },
    element("td", {}, element("button", { type: "button", class: "key", title: key, click })),
    element("td", {}, element("span", { class: "badge" }, type)),
    ...["value", "ttl", "lease"].map((name) => element("td", { class: name })),
  );
}

const lengthOf = ({ type, length }) => (length == null ? "" : formatCount(length, ...COLLECTIONS[type][0]));
const ttlOf = ({ ttl_seconds: ttl }) => (ttl == null ? "" : formatDuration(ttl));

function updateRow(row, entry, folder) {
  const [name, , content, ttl, lease] = row.children;
  // A typed prefix may spell the folder with other escapes than the node does.
  const relative = entry.key.startsWith(folder) && entry.key.slice(folder.length);
  setText(name.firstChild, (entry.type === "folder" && databaseName(entry.key)) || relative || entry.key || "(empty)");
  const value = entry.value ?? lengthOf(entry);
  row.classList.toggle("changed", content.textContent !== value && content.textContent !== "");
  setText(content, value);
  setText(ttl, ttlOf(entry));
  setText(lease, entry.lease ?? "");
  setAttribute(lease, "title", entry.lease ?? "");
}

function noteOn(found, collection) {
  if (found.value == null) return found.error ?? "The key no longer exists.";
  if (collection) return `To read its contents, use ${collection[1]} on the Redis port.`;
  return found.is_complete ? "" : "The value is truncated.";
}

async function showValue(entry) {
  const [found, collection] = [await get("key", { key: entry.key }), COLLECTIONS[entry.type]];
  setText(byId("value-title"), entry.key || "(empty)");
  showFacts(byId("value-facts"), [
    ["Type", entry.type],
    ["Size", collection ? lengthOf(entry) : formatBytes(found.bytes ?? entry.bytes)],
    ["TTL", ttlOf(entry)],
    ["Lease", entry.lease],
    ["Version", found.version],
    ["Created at revision", found.created],
    ["Modified at revision", found.modified],
  ]);
  setText(byId("value-text"), collection ? "" : (found.value ?? ""));
  setText(byId("value-note"), noteOn(found, collection));
  byId("value").showModal();
}

/** Starts the key browser, which refreshes only while it is on screen. */
export function browseKeys() {
  let typing = null;
  byId("key-search").addEventListener("input", ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => open(target.value), SEARCH_AFTER);
  });
  byId("key-previous").addEventListener("click", () => open(prefix, pages.slice(0, -1)));
  byId("key-next").addEventListener("click", () => open(prefix, [...pages, shown.next]));
  new IntersectionObserver((changes) => {
    isInView = changes.at(-1).isIntersecting;
    if (isInView) refresh();
  }).observe(byId("browser"));
  refresh();
}
