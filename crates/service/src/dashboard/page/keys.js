// The key browser. Keys and values are escaped as in the CLI: \xNN is the byte with that number.

import { byId, element, formatCount, keepChildren, setAttribute, setText } from "./dom.js";
import { onChange } from "./model.js";
import { moveTo, onReturn, place } from "./place.js";
import { NOT_RESPONDING, get } from "./request.js";
import { lengthOf, showValue, ttlOf } from "./value.js";

/** Milliseconds between the last keystroke and the search. */
const SEARCH_AFTER = 200;
const REFRESH_INTERVAL = 1000;

let shown = { entries: [] };
let queue = Promise.resolve();
let isInView = false;
/** Whether the stream of events has fallen silent, which shows sooner than a request's timeout. */
let isSilent = false;

/** Runs a step after the earlier ones, so that each press of a button starts from the page that the last one loaded. */
function enqueue(step) {
  queue = queue.then(step).catch(reportError);
  return queue;
}

const getPage = () => get("folder", { prefix: place.prefix, from: place.from });
const idOf = ({ key, type }) => `${type} ${key}`;

/** Replaces the rows. */
async function load() {
  shown = { entries: [], ...(await getPage()) };
  show();
}

/** Updates the rows. Unless they may move, new keys wait for the Refresh button, except at the end of the list. */
async function update(mayMove) {
  const page = await getPage();
  const { entries = [] } = page;
  const keepsPlaces = shown.entries.every((entry, at) => at < entries.length && idOf(entry) === idOf(entries[at]));
  if (page.isUnanswered && shown.entries.length > 0) {
    shown.outdated = NOT_RESPONDING;
  } else if (mayMove || page.error || keepsPlaces) {
    shown = { entries, ...page };
  } else {
    const current = new Map(entries.map((entry) => [idOf(entry), entry]));
    const rows = shown.entries.map((entry) => current.get(idOf(entry)) ?? { key: entry.key, type: entry.type, isGone: true });
    shown = { entries: rows, next: shown.next, outdated: page.outdated, hasChanged: true };
  }
  show();
}

async function keepUpdating() {
  if (isInView && !document.hidden) await enqueue(() => update(false));
  setTimeout(keepUpdating, REFRESH_INTERVAL);
}

async function go(change, isStep = true) {
  moveTo(change, isStep);
  await load();
  byId("key-list").scrollTop = 0;
}

const firstPage = (prefix, isStep = true) => go({ prefix, page: 1, from: "", earlier: [] }, isStep);

function nextPage() {
  const { page, from, earlier } = place;
  return shown.next && go({ page: page + 1, from: shown.next, earlier: [...earlier, from] });
}

function previousPage() {
  const { prefix, page, earlier } = place;
  if (earlier.length > 0) return go({ page: page - 1, from: earlier.at(-1), earlier: earlier.slice(0, -1) });
  return page > 1 && firstPage(prefix);
}

async function openFolder(folder) {
  byId("key-search").value = folder;
  await enqueue(() => firstPage(folder));
  // The folder's row is gone, and has taken the focus with it.
  if (document.activeElement === document.body) byId("key-path").lastChild.focus({ preventScroll: true });
}

/** Returns the folders that lead to the prefix, starting at the root. `folder.rs` defines the separators. */
function path() {
  const { prefix } = place;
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
  const { entries, next, error, hasChanged } = shown;
  const outdated = isSilent ? NOT_RESPONDING : shown.outdated;
  const folders = path();
  const createCrumb = (folder) => {
    const name = folder ? (databaseName(folder) ?? folder.slice(folders[folders.indexOf(folder) - 1].length)) : "All keys";
    return element("button", { type: "button", click: () => openFolder(folder) }, name);
  };
  keepChildren(byId("key-path"), folders, (folder) => folder, createCrumb, () => {});
  keepChildren(byId("keys"), entries, idOf, createRow, (row, entry) => updateRow(row, entry, folders.at(-1)));
  const subfolders = entries.filter(({ type }) => type === "folder").length;
  const counts = [[subfolders, "folder"], [entries.length - subfolders, "key"]].filter(([count]) => count > 0);
  const contents = counts.map(([count, noun]) => formatCount(count, noun)).join(", ") || "No keys";
  const summary = error ? "" : hasChanged ? "The list has changed" : contents;
  setText(byId("key-state"), [(next || place.page > 1) && `Page ${place.page}`, summary].filter(Boolean).join(": "));
  setText(byId("key-note"), error ?? (outdated ? `Keys, values and TTLs may be out of date: ${outdated}.` : ""));
  byId("keys").classList.toggle("outdated", Boolean(outdated));
  setText(byId("key-previous"), place.page > 2 && place.earlier.length === 0 ? "First" : "Previous");
  // A button with the `disabled` attribute would lose the focus.
  setAttribute(byId("key-refresh"), "aria-disabled", !hasChanged);
  setAttribute(byId("key-previous"), "aria-disabled", place.page === 1);
  setAttribute(byId("key-next"), "aria-disabled", !next);
}

function createRow({ key, type }) {
  const click = () => (type === "folder" ? openFolder(key) : showValue(key));
  return element(
    "tr",
    { "data-type": type },
    element("td", {}, element("button", { type: "button", class: "key", title: key, click })),
    element("td", {}, element("span", { class: "badge" }, type)),
    ...["value", "ttl", "lease"].map((name) => element("td", { class: name })),
  );
}

function updateRow(row, entry, folder) {
  const [name, , content, ttl, lease] = row.children;
  // A typed prefix may spell the folder with other escapes than the node does.
  const relative = entry.key.startsWith(folder) && entry.key.slice(folder.length);
  setText(name.firstChild, (entry.type === "folder" && databaseName(entry.key)) || relative || entry.key || "(empty)");
  const value = entry.isGone ? "no longer on this page" : (entry.value ?? lengthOf(entry));
  row.classList.toggle("gone", Boolean(entry.isGone));
  row.classList.toggle("changed", content.textContent !== value && content.textContent !== "");
  setText(content, value);
  setText(ttl, ttlOf(entry));
  setText(lease, entry.lease ?? "");
  setAttribute(lease, "title", entry.lease ?? "");
}

/** Starts the key browser, which updates only while it is on screen. */
export function browseKeys() {
  let typing = null;
  byId("key-search").value = place.prefix;
  byId("key-search").addEventListener("input", ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => enqueue(() => firstPage(target.value, false)), SEARCH_AFTER);
  });
  byId("key-refresh").addEventListener("click", () => enqueue(load));
  byId("key-previous").addEventListener("click", () => enqueue(previousPage));
  byId("key-next").addEventListener("click", () => enqueue(nextPage));
  new IntersectionObserver((changes) => {
    isInView = changes.at(-1).isIntersecting;
    if (isInView) enqueue(() => update(true));
  }).observe(byId("browser"));
  onChange(({ isConnected, isLoading }) => {
    if (isSilent === !(isConnected || isLoading)) return;
    isSilent = !isSilent;
    show();
  });
  onReturn(() => {
    byId("key-search").value = place.prefix;
    enqueue(load);
    showValue(place.key);
  });
  enqueue(load).then(keepUpdating);
  showValue(place.key);
}
