// The key browser. Keys and values are texts in the notation of the commands: \xNN is the byte with that number.

import { element, formatNumber, keepChildren, setText } from "./dom.js";

/** Pause after the last change of the search before it begins. */
const SEARCH_AFTER = 200;
/** Time in milliseconds for which a changed value is highlighted. */
const HIGHLIGHTED_FOR = 1000;

const byId = (id) => document.getElementById(id);
/** Last keys of the earlier pages. */
let pages = [];
let shown = null;
let highlighted = null;

/** Returns the parameters of the stream for the selected keys. */
export function selection() {
  const parameters = new URLSearchParams({ prefix: byId("key-search").value });
  if (pages.length > 0) parameters.set("after", pages.at(-1));
  return parameters.toString();
}

/** Shows the keys that the stream reports. */
export function showKeys(list) {
  shown = list;
  const { keys = [], more, error } = list;
  const prefix = byId("key-search").value;
  const none = prefix === "" ? "No keys." : `No keys with prefix "${prefix}".`;
  const number = keys.length === 1 ? "1 key" : `${formatNumber(keys.length)} keys`;
  const count = keys.length === 0 ? none : `${number}${more ? ", more on the next page" : ""}`;
  setText(byId("key-state"), error ?? count);
  byId("key-next").disabled = !more;
  byId("key-first").disabled = pages.length === 0;
  keepChildren(byId("keys"), keys, ({ key }) => key, createRow, updateRow);
  // The next list removes these highlights, too. An animation would paint the rows sixty times a second.
  clearTimeout(highlighted);
  highlighted = setTimeout(() => {
    for (const row of byId("keys").children) row.classList.remove("changed");
  }, HIGHLIGHTED_FOR);
}

function createRow({ key }) {
  const open = element("button", { type: "button", class: "key", click: () => showValue(key) });
  return element("tr", {}, element("td", {}, open), element("td", { class: "value" }), element("td", { class: "number" }));
}

function updateRow(row, { key, value, bytes }) {
  const [name, content, size] = row.children;
  setText(name.firstChild, key === "" ? "(empty)" : key);
  row.classList.toggle("changed", content.textContent !== value && content.textContent !== "");
  setText(content, value);
  setText(size, formatNumber(bytes));
}

async function showValue(key) {
  const response = await fetch(`key?${new URLSearchParams({ key })}`).catch(() => null);
  const found = response?.ok ? await response.json() : null;
  setText(byId("value-title"), key === "" ? "(empty)" : key);
  const facts = found?.value == null
    ? "The key no longer exists, or the node is unreachable."
    : `${formatNumber(found.bytes)} bytes, version ${formatNumber(found.version)}, created at revision ${found.created}, modified at revision ${found.modified}`;
  const isCut = found?.is_complete === false;
  setText(byId("value-facts"), isCut ? `${facts}. Value truncated.` : facts);
  setText(byId("value-text"), found?.value ?? "");
  byId("value").showModal();
}

/** Calls `onSelect` after the user has selected other keys. */
export function watchSearch(onSelect) {
  let timer = null;
  const search = () => {
    clearTimeout(timer);
    [pages, shown] = [[], null];
    onSelect();
  };
  byId("key-search").addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(search, SEARCH_AFTER);
  });
  byId("key-form").addEventListener("submit", (event) => {
    event.preventDefault();
    search();
  });
  byId("key-first").addEventListener("click", search);
  byId("key-next").addEventListener("click", () => {
    const last = shown?.keys?.at(-1);
    if (!last) return;
    pages.push(last.key);
    onSelect();
  });
}
