// Cards of the nodes, with their roles, votes and logs.

import { element, formatBytes, formatNumber, keepChildren, setAttribute, setText } from "./dom.js";
import { nameOf } from "./model.js";

/** Number of cells that show the end of each log. */
const CELLS = 40;
/** Maximum number of cells that pass in a second. */
const SPEED_MAX = 8;
/** Time in milliseconds for which a problem is shown after its last report. A slow disk reports one with each write. */
const PROBLEM_SHOWN_FOR = 2500;

const ROLES = {
  leader: "Leader",
  follower: "Follower",
  "pre-candidate": "Pre-candidate",
  candidate: "Candidate",
  learner: "Learner",
  joining: "Joining",
  removed: "Removed",
  repairing: "Repairing log",
  stopped: "Stopped",
};

function createCard({ id }) {
  const part = (name, className) => element(name, { class: className });
  const log = element("div", { class: "log", role: "img" });
  log.append(...Array.from({ length: CELLS }, () => element("i", { class: "cell" })));
  return element(
    "li",
    { class: "node", "data-node": id },
    element("div", { class: "head" }, part("h3", "name"), part("span", "role")),
    part("p", "term"),
    log,
    part("p", "entries"),
    part("p", "facts"),
    part("div", "actions"),
    // This comes after the buttons, so that they keep their places.
    part("p", "problem"),
    element("details", {}, element("summary", {}, "Details"), part("dl", "details")),
  );
}

function updateCard(card, node, cluster, window) {
  const part = (name) => card.querySelector(`.${name}`);
  const role = node.isUp ? node.role : "unreachable";
  setAttribute(card, "data-role", role);
  setText(part("name"), nameOf(node.id));
  setText(part("role"), node.isUp ? (ROLES[role] ?? role) : "Unreachable");
  const isKnown = node.last !== undefined;
  setText(part("term"), node.isUp ? `Term ${node.term}, ${voteOf(node)}` : isKnown ? "Last known state" : "");
  setText(part("problem"), problemOf(node));
  updateLog(part("log"), node, window);
  const { installing } = progressOf(node, cluster);
  const entries = isKnown ? appliedOf(node) : "";
  setText(part("entries"), installing ? "Installing snapshot…" : entries);
  card.classList.toggle("installing", installing);
  setText(part("facts"), factsOf(node));
  if (part("details").parentElement.open) updateDetails(part("details"), node, cluster);
}

/** Latest problems by the nodes' IDs, with the times until which they are shown. */
const problems = new Map();

function problemOf({ id, isUp, problem }) {
  const now = performance.now();
  if (!isUp) problems.delete(id);
  else if (problem) problems.set(id, { problem, until: now + PROBLEM_SHOWN_FOR });
  const latest = problems.get(id);
  return latest && now < latest.until ? latest.problem : "";
}

function voteOf(node) {
  if (!node.vote) return "no vote cast";
  return node.vote === node.id ? "voted for itself" : `voted for ${nameOf(node.vote)}`;
}

/** Returns the progress of a node's log as the leader sees it. */
function progressOf(node, { leader }) {
  const member = leader?.members.find((member) => member.id === node.id);
  return { match: member?.match, installing: member?.state === "installing" };
}

function appliedOf({ applied, last }) {
  // A restore skips at least 10^9 indexes, so the index is no longer a count of entries.
  if (applied >= 1e9) return `Applied up to ${applied}, ${formatNumber(last - applied)} pending`;
  return `${formatNumber(applied)} of ${formatNumber(last)} entries applied`;
}

function factsOf(node) {
  if (node.last === undefined) return "";
  const facts = [];
  if (node.memory) facts.push(`${formatBytes(node.memory)} memory`);
  if (node.disk_used) facts.push(`${formatBytes(node.disk_used)} on disk`);
  return facts.join(" · ");
}

function updateDetails(list, node, cluster) {
  const { match } = progressOf(node, cluster);
  const rows = [
    ["ID", node.id],
    ["Membership", node.member.role],
    ["Peer address", node.member.addresses?.join(", ")],
    ["Client address", node.member.client_address],
    ["Compacted index", node.compacted],
    ["Last index", node.last],
    ["Durable index", node.durable],
    ["Commit index", node.commit],
    ["Applied index", node.applied],
    ["Match index", match],
    ["Free disk space", node.disk_free ? formatBytes(node.disk_free) : ""],
    ["Storage", node.storage && `${node.storage}, durability: ${node.durability}`],
    ["Version", node.version],
  ].filter(([, value]) => value !== undefined && value !== null && value !== "");
  const create = ([name]) => element("div", {}, element("dt", {}, name), element("dd"));
  keepChildren(list, rows, ([name]) => name, create, (row, [, value]) => setText(row.lastChild, String(value)));
}

/** Returns the entries that all logs show: the number of entries in a cell, and the first cell. */
function windowOf(nodes, rate) {
  // A cell has 1, 10, 100 … entries, so that the cells move slowly enough to see them.
  const size = 10 ** Math.max(0, Math.ceil(Math.log10(Math.max(rate, 1) / SPEED_MAX)));
  const last = Math.max(0, ...nodes.map((node) => node.last ?? 0));
  return { size, last, first: Math.max(0, Math.ceil(last / size) - CELLS) };
}

function stateOf(node, entry) {
  if (node.last === undefined || entry > node.last) return "missing";
  if (entry <= node.compacted) return "compacted";
  if (entry <= node.applied) return "applied";
  if (entry <= node.commit) return "committed";
  return entry <= node.durable ? "stored" : "appended";
}

function updateLog(log, node, { size, last, first }) {
  [...log.children].forEach((cell, at) => {
    const begin = (first + at) * size;
    const entry = Math.min(begin + size, last);
    const name = begin >= last ? "cell" : `cell ${stateOf(node, entry)}`;
    if (cell.className !== name) cell.className = name;
  });
  const missing = last - (node.last ?? 0);
  const label = `Log: applied up to ${node.applied ?? 0}, ${missing > 0 ? `${missing} entries behind` : "up to date"}`;
  // Screen readers get the state of the log on request, and not with each entry.
  setAttribute(log, "aria-label", label);
}

export function showNodes(list, scale, cluster) {
  const rate = Math.max(0, ...cluster.nodes.map((node) => (node.isUp ? (node.rates?.[0] ?? 0) : 0)));
  const window = windowOf(cluster.nodes, rate);
  keepChildren(list, cluster.nodes, (node) => node.id, createCard, (card, node) => updateCard(card, node, cluster, window));
  setText(scale, window.size === 1 ? "Each bar is one entry." : `Each bar is ${formatNumber(window.size)} entries.`);
}
