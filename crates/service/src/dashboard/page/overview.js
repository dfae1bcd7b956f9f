// The top of the page: the verdict, what to do about it, and the vital signs.

import { byId, element, keepChildren, setAttribute, setText } from "./dom.js";
import { assess } from "./health.js";
import { nameOf } from "./model.js";

/** @import { Advice, Cluster, Vital } from "./health.js" */

/** @param {Advice} advice */
function createAdvice({ action }) {
  const parts = action.split("`").map((part, at) => (at % 2 === 1 ? element("code", {}, part) : part));
  return element("li", {}, element("strong"), ...parts);
}

/** @param {HTMLElement} item @param {Advice} advice */
function updateAdvice(item, { level, problem }) {
  setAttribute(item, "data-level", level);
  setText(item.firstChild, problem);
}

/** @param {Vital} vital */
function createVital({ title }) {
  const reading = element("div", { class: "reading" }, element("strong"), element("i", { class: "meter" }));
  return element("li", { class: "card" }, element("h2", {}, title), reading, element("p"));
}

/** @param {HTMLElement} tile @param {Vital} vital */
function updateVital(tile, { level, value, detail, share }) {
  setAttribute(tile, "data-level", level);
  setText(tile.querySelector("strong"), value);
  setText(tile.querySelector("p"), detail);
  const meter = /** @type {HTMLElement} */ (tile.querySelector(".meter"));
  meter.hidden = share === undefined;
  meter.style.setProperty("--share", `${Math.ceil(100 * (share ?? 0))}%`);
}

/** @param {Cluster} cluster */
function describeViewer({ viewer, isSignedOut }) {
  if (!viewer.node) return "";
  const user = viewer.user ? `signed in as ${viewer.user}` : "not signed in";
  return `Served by ${nameOf(viewer.node)}, ${isSignedOut ? "signed out" : user}`;
}

/** @param {Cluster} cluster */
export function showOverview(cluster) {
  const { level, title, consequence, summary, advice, vitals } = assess(cluster);
  setText(document.querySelector("title"), `${title} · ${cluster.cluster || "Coracle"}`);
  // The default cluster name would only repeat the heading.
  setText(byId("cluster"), cluster.cluster === "coracle" ? "" : cluster.cluster);
  setText(byId("viewer"), describeViewer(cluster));
  byId("sign-in")?.toggleAttribute("hidden", !cluster.isSignedOut);
  document.body.classList.toggle("stale", !cluster.isConnected);
  setAttribute(byId("health"), "data-level", level);
  setText(byId("verdict"), title);
  setText(byId("consequence"), consequence);
  setText(byId("summary"), summary);
  const keyOf = (/** @type {Advice} */ item) => `${advice.indexOf(item)} ${item.action}`;
  keepChildren(byId("advice"), advice, keyOf, createAdvice, updateAdvice);
  keepChildren(byId("vitals"), vitals, (/** @type {Vital} */ vital) => vital.title, createVital, updateVital);
}
