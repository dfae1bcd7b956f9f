// Elements and texts. Everything from the cluster becomes text, never markup.

export const byId = (id) => document.getElementById(id);

/** Creates an element. Children are elements or texts. */
export function element(name, attributes = {}, ...children) {
  const created = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") created.addEventListener(key, value);
    else created.setAttribute(key, value);
  }
  created.append(...children);
  return created;
}

/** Sets a text, unless it is the same: screen readers may read each change aloud. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/** Sets an attribute, unless it has this value: the browser computes styles again after each change. */
export function setAttribute(target, name, value) {
  if (target.getAttribute(name) !== String(value)) target.setAttribute(name, value);
}

/** Keeps one child for each item of a list, in the same order. `create` makes a child, and `update` fills it. */
export function keepChildren(parent, items, keyOf, create, update) {
  const keys = items.map((item) => String(keyOf(item)));
  const wanted = new Set(keys);
  // These go first, so that the others keep their places: an element that moves loses the focus.
  [...parent.children].filter((child) => !wanted.has(child.dataset.key)).forEach((child) => child.remove());
  const existing = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  items.forEach((item, at) => {
    let child = existing.get(keys[at]);
    if (!child) {
      child = create(item);
      child.dataset.key = keys[at];
    }
    if (parent.children[at] !== child) parent.insertBefore(child, parent.children[at] ?? null);
    update(child, item);
  });
}

/** Fills a description list with names and values, and omits the names without a value. */
export function showFacts(list, facts) {
  const rows = facts.filter(([, value]) => value != null && value !== "");
  const create = ([name]) => element("div", {}, element("dt", {}, name), element("dd"));
  keepChildren(list, rows, ([name]) => name, create, (row, [, value]) => setText(row.lastChild, String(value)));
}

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function formatBytes(bytes) {
  const unit = bytes > 0 ? Math.min(Math.floor(Math.log2(bytes) / 10), UNITS.length - 1) : 0;
  const number = bytes / 2 ** (10 * unit);
  return `${unit > 0 && number < 10 ? number.toFixed(1) : Math.round(number)} ${UNITS[unit]}`;
}

// Creating a format takes far longer than using it.
const FORMATS = [0, 1, 2].map((digits) => new Intl.NumberFormat("en", { maximumFractionDigits: digits }));

/** Formats a number with at most three significant digits below 100, and without a fraction above. */
export function formatNumber(number) {
  return FORMATS[number >= 100 ? 0 : number >= 10 ? 1 : 2].format(number);
}

export function formatMillis(millis) {
  return millis >= 1000 ? `${formatNumber(millis / 1000)} s` : `${formatNumber(millis)} ms`;
}

export function formatCount(count, singular, plural = `${singular}s`) {
  return `${formatNumber(count)} ${count === 1 ? singular : plural}`;
}

/** Formats seconds in the largest unit that fits at least twice. */
export function formatDuration(seconds) {
  const [size, unit] = [[86_400, "days"], [3600, "hours"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${formatNumber(Math.floor(Math.max(seconds, 0) / size))} ${unit}`;
}

export const formatTime = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" }).format;
export const formatDate = new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "short", hourCycle: "h23" }).format;
