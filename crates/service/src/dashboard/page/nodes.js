// Cards of the nodes, with their roles, votes and logs.

import { element, formatBytes, formatCount, formatDate, formatNumber, keepChildren, setAttribute, setText, showFacts } from "./dom.js";
import { nameOf } from "./model.js";

/** Number of cells that show the end of each log. */
const CELLS = 40;
/** Maximum number of cells that pass in a second. */
const SPEED_MAX = 8;

const ROLES = {
  leader: "Leader",
  deposed: "Former leader",
  follower: "Follower",
  "pre-candidate": "Pre-candidate",
  candidate: "Candidate",
  learner: "Learner",
  joining: "Joining",
  removed: "Removed",
  repairing: "Repairing log",
  stopped: "Stopped",
  unreachable: "Unreachable",
  unknown: "Unknown",
};

function createCard({ id }) {
  const part = (name, className) => element(name, { class: className });
  const log = element("div", { class: "log", role: "img" });
  log.append(...Array.from({ length: CELLS }, () => element("i", { class: "cell" })));
  return element(
    "li",
    { class: "node card", "data-node": id },
    element("div", { class: "head" }, part("h3", "name"), part("span", "role badge")),
    part("p", "term"),
    log,
    part("p", "entries"),
    part("dl", "usage facts"),
    part("div", "actions"),
    // This comes after the buttons, so that they keep their places.
    part("p", "problem"),
    element("details", {}, element("summary", {}, "Details"), part("dl", "details facts")),
  );
}

function updateCard(card, node, cluster, window) {
  const part = (name) => card.querySelector(`.${name}`);
  const role = node.isUp ? node.role : node.isDown ? "unreachable" : "unknown";
  setAttribute(card, "data-role", role);
  setText(part("name"), node.label);
  card.style.setProperty("--series", `var(${node.color})`);
  setText(part("role"), ROLES[role] ?? role);
  const isKnown = node.last !== undefined;
  setText(part("term"), node.isUp ? `Term ${node.term}, ${voteOf(node)}` : isKnown ? "Last known state" : "No report received");
  // The banner describes a cluster without a leader, and each node would count the voters at another moment.
  const isOwn = ({ member, kind }) => !member && (kind !== "no-leader" || cluster.leader);
  setText(part("problem"), node.isUp ? (node.problems.find(isOwn)?.cause ?? "") : "");
  const { installing, lag } = progressOf(node, cluster);
  // Reports differ in age, so each log ends at its own last entry plus its lag. Only a stalled log is compared with others.
  const isCutOff = lag === undefined && cluster.leader && node.leader !== cluster.leader.id;
  updateLog(part("log"), node, window.size, !node.isUp || installing || isCutOff ? window.last : node.last + (lag ?? 0));
  const entries = lag !== undefined ? lagOf(node, lag) : isKnown ? appliedOf(node) : "";
  setAttribute(part("log"), "aria-label", `Log: ${entries || "unknown"}`);
  setText(part("entries"), installing ? "Installing snapshot…" : entries);
  card.classList.toggle("installing", installing);
  showFacts(part("usage"), usageOf(node));
  if (part("details").parentElement.open) updateDetails(part("details"), node, cluster);
}

function voteOf(node) {
  if (!node.vote) return "no vote cast";
  return node.vote === node.id ? "voted for itself" : `voted for ${nameOf(node.vote)}`;
}

/** Returns the progress of a node's log from the leader's report alone, as `coracle members` does. */
function progressOf(node, { leader }) {
  const member = leader?.members.find((member) => member.id === node.id);
  // A new leader's match index is 0 until the member responds.
  const lag = node.isUp && node.id !== leader?.id && member?.match ? Math.max(0, leader.last - member.match) : undefined;
  return { match: member?.match, installing: member?.state === "installing", lag };
}

function lagOf({ commit, applied }, lag) {
  const behind = lag > 0 ? `${formatCount(lag, "entry", "entries")} behind the leader` : "No lag";
  return commit > applied ? `${behind}, ${formatNumber(commit - applied)} to apply` : behind;
}

function appliedOf({ applied, last }) {
  // A restore skips at least 10^9 indexes, so the index is no longer a count of entries.
  if (applied >= 1e9) return `Applied up to ${applied}, ${formatNumber(last - applied)} pending`;
  return `${formatNumber(applied)} of ${formatNumber(last)} entries applied`;
}

function usageOf(node) {
  return [
    ["Address", node.member.client_address || node.member.addresses?.[0]],
    ["Disk", node.disk_used ? `${formatBytes(node.disk_used)} used, ${formatBytes(node.disk_free)} free` : ""],
    ["Memory", node.memory ? formatBytes(node.memory) : ""],
  ];
}

function peerTimes({ peers = [] }, millisOf) {
  return peers.filter(millisOf).map((peer) => `${nameOf(peer.id)}: ${millisOf(peer)} ms`).join(", ");
}

function updateDetails(list, node, cluster) {
  const { match } = progressOf(node, cluster);
  showFacts(list, [
    ["ID", node.id],
    ["Membership", node.member.role],
    ["Peer address", node.member.addresses?.join(", ")],
    ["Compacted index", node.compacted],
    ["Last index", node.last],
    ["Durable index", node.durable],
    ["Commit index", node.commit],
    ["Applied index", node.applied],
    ["Match index", match],
    ["Sync time", node.sync_ms === undefined ? undefined : `${node.sync_ms.toFixed(1)} ms`],
    ["Round trip", peerTimes(node, (peer) => peer.round_trip_ms?.toFixed(1))],
    ["Clock skew", peerTimes(node, (peer) => peer.clock_skew_ms?.toFixed(0))],
    ["Keys", node.keys],
    ["Leases", node.leases],
    ["Certificate expiry", node.certificate_expiry_ms && formatDate(node.certificate_expiry_ms)],
    ["Storage", node.storage && `${node.storage}, durability: ${node.durability}`],
    ["Version", node.version],
  ]);
}

/** Returns the number of entries in a cell, and the highest index in any report. */
function windowOf(nodes, rate) {
  // A cell has 1, 10, 100 … entries, so that the cells move slowly enough to see them.
  const size = 10 ** Math.max(0, Math.ceil(Math.log10(Math.max(rate, 1) / SPEED_MAX)));
  const last = Math.max(0, ...nodes.map((node) => node.last ?? 0));
  return { size, last };
}

function stateOf(node, entry) {
  if (entry <= node.compacted) return "compacted";
  if (entry <= node.applied) return "applied";
  if (entry <= node.commit) return "committed";
  return entry <= node.durable ? "stored" : "appended";
}

function updateLog(log, node, size, end) {
  const first = Math.max(0, Math.ceil(end / size) - CELLS);
  [...log.children].forEach((cell, at) => {
    const begin = (first + at) * size;
    const state = begin < node.last ? stateOf(node, Math.min(begin + size, node.last)) : "missing";
    // The entries after a node's last report are unknown rather than missing.
    const name = begin >= (node.isUp ? end : (node.last ?? 0)) ? "cell" : `cell ${state}`;
    if (cell.className !== name) cell.className = name;
  });
}

export function showNodes(list, scale, cluster) {
  const rate = Math.max(0, ...cluster.nodes.map((node) => (node.isUp ? (node.rates?.[0] ?? 0) : 0)));
  const window = windowOf(cluster.nodes, rate);
  keepChildren(list, cluster.nodes, (node) => node.id, createCard, (card, node) => updateCard(card, node, cluster, window));
  setText(scale, window.size === 1 ? "Each log bar is one entry." : `Each log bar is ${formatNumber(window.size)} entries.`);
}
