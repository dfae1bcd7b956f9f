// State of the cluster, as the stream of events reports it. `admin/node_state.rs` has the fields of a node.

import { isSignedOut } from "./request.js";
import { follow } from "./stream.js";

/** Time in milliseconds after which the state of a silent node is old. */
const SILENT_AFTER = 3500;
/** Number of samples that a chart shows: five minutes. */
const SAMPLES_MAX = 300;
const EVENTS_MAX = 100;
/** Shortest time between two updates of the page. Each node reports several times a second, and at other times than the others. */
const UPDATE_INTERVAL = 250;
/** Shortest time between two samples of a node. The demo receives each node's rates from all nodes. */
const SAMPLE_GAP_MIN = 900;
/** Number of `--series` colours in the style sheet. */
const COLORS = 9;

const order = new Intl.Collator("en", { numeric: true });

/** Latest states by the nodes' IDs, with the times at which they arrived. */
const states = new Map();
/** Samples of the nodes' work by their IDs: the time, and the rates. */
const samples = new Map();
/** Node names by ID, from `setName` and from reports. */
const [names, reportedNames] = [new Map(), new Map()];
/** Each node's colour number, which it keeps while other nodes join and leave. */
const colors = new Map();
/** States of the nodes' processes by their IDs, as far as `setProcess` has set them. */
const processes = new Map();
const listeners = new Set();
let events = [];
let messageListener = () => {};
/** Times at which the stream opened, and at which it last delivered an update. */
let [openedAt, heardAt] = [performance.now(), -Infinity];
/** The node's clock at its last update. The browser's clock may differ. */
let clock = Date.now();
/** The ID of the node that serves the page, and the user's name there. */
const viewer = { node: null, user: null };
/** Why the node has refused the last stream, if it has. */
let refusal = null;
let stream = null;
let isScheduled = false;
let updatedAt = -UPDATE_INTERVAL;

/** Calls `listener` after changes, at most once in each interval. */
export function onChange(listener) {
  listeners.add(listener);
}

/** Sets the listener for Raft message summaries, which only the demo's stream contains. */
export function onMessages(listener) {
  messageListener = listener;
}

/** Updates the page soon. */
export function changed() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => requestAnimationFrame(update), updatedAt + UPDATE_INTERVAL - performance.now());
}

function update() {
  isScheduled = false;
  updatedAt = performance.now();
  const cluster = read();
  listeners.forEach((listener) => listener(cluster));
}

/** Returns a node's name, with the start of its ID if the name is unknown or shared by several nodes. */
export function nameOf(id) {
  const name = reportedNames.get(id);
  const isUnique = [...reportedNames.values()].filter((other) => other === name).length === 1;
  return names.get(id) ?? (isUnique ? name : `${name ?? "Node"} ${id.slice(0, 4)}`);
}

export function setName(id, name, table = names) {
  if (!name || table.get(id) === name) return;
  table.set(id, name);
  // Their texts contain names.
  events = [...events];
  changed();
}

/** Sets the state of a node's process: "running", "stopped" or "removed". Without it, only silence shows that a node has stopped. */
export function setProcess(id, process) {
  if ((processes.get(id) ?? "running") === process) return;
  processes.set(id, process);
  // The last report is from the time before.
  const known = states.get(id);
  if (known) known.arrived = -Infinity;
  changed();
}

/** Replaces the IDs in a text by names. */
export function withNames(text) {
  return text.replace(/\b[0-9a-f]{16}\b/g, nameOf);
}

/** Returns the state of the cluster for the page. */
function read() {
  const now = performance.now();
  const isConnected = now - heardAt < SILENT_AFTER && !isSignedOut;
  const recent = [...states.values()].filter((state) => isConnected && isRunning(state.id) && now - state.arrived < SILENT_AFTER);
  const isDown = (id) => isConnected && (!isRunning(id) || isUnreachable(id, recent));
  const fresh = recent.filter(({ id }) => !isDown(id));
  // A leader's last report may predate its failure, and a leader that is cut off may not know of its successor.
  const isDeposed = (state) => state.role === "leader" && fresh.some((other) => other.term > state.term && other.leader);
  const leader = fresh.filter((state) => state.role === "leader" && !isDeposed(state)).sort((a, b) => b.term - a.term)[0] ?? null;
  // Without a leader, the first node that responds shows the members, and then the last known state.
  const reporter = leader ?? fresh[0] ?? states.get(viewer.node);
  const members = (reporter?.members ?? []).filter(({ id }) => processes.get(id) !== "removed");
  // A node that was removed, or has not joined yet, reports its own state.
  const outsiders = fresh.filter((state) => members.every(({ id }) => id !== state.id));
  const nodes = [...members, ...outsiders.map(({ id }) => ({ id }))].map((member) => {
    const state = states.get(member.id);
    const role = state && isDeposed(state) ? "deposed" : state?.role;
    return { ...state, id: member.id, label: nameOf(member.id), member, role, isUp: fresh.includes(state), isDown: isDown(member.id) };
  });
  nodes.sort((a, b) => order.compare(a.label, b.label));
  const isLoading = now - openedAt < SILENT_AFTER && !(isConnected && nodes.every((node) => node.isUp || node.isDown));
  assignColors(nodes, isLoading && nodes.some((node) => !states.has(node.id)));
  return { cluster: reporter?.cluster ?? "", isConnected, isLoading, isSignedOut, refusal, viewer, now: clock, leader, members, nodes, events, samples };
}

const isRunning = (id) => (processes.get(id) ?? "running") === "running";

/** Returns whether the serving node's diagnosis finds a member unreachable. A missing report alone proves nothing. */
function isUnreachable(id, recent) {
  const own = recent.find((state) => state.id === id);
  if (own?.isDirect) return false;
  // Members do not answer a node that they have removed.
  return recent.filter(({ isDirect, role }) => isDirect && role !== "removed").some(({ problems, peers }) => {
    // A member that is only cut off from the leader still answers.
    const answers = own && peers.some((peer) => peer.id === id);
    return !answers && problems.some(({ kind, member }) => kind === "member-unreachable" && member === id);
  });
}

/** `isProvisional` means that names, and therefore the nodes' order, may still change. */
function assignColors(nodes, isProvisional) {
  [...colors.keys()].filter((id) => nodes.every((node) => node.id !== id)).forEach((id) => colors.delete(id));
  for (const node of nodes) {
    if (!colors.has(node.id)) colors.set(node.id, nodes.findIndex((_, color) => ![...colors.values()].includes(color)));
    node.color = `--series-${colors.get(node.id) % COLORS}`;
  }
  if (isProvisional) colors.clear();
}

function put(state, isDirect) {
  const now = performance.now();
  const known = states.get(state.id);
  // A node's own report is newer than what another one has been told.
  if (!isDirect && known?.isDirect && now - known.arrived < SILENT_AFTER) return;
  states.set(state.id, { ...state, arrived: now, isDirect });
  if (isDirect) state.members.forEach(({ id, name }) => states.has(id) || setName(id, name, reportedNames));
  setName(state.id, state.name, reportedNames);
}

function addSamples(added) {
  for (const [id, series] of Object.entries(added)) {
    const own = samples.get(id) ?? [];
    for (const sample of series) {
      if (own.length === 0 || sample[0] - own.at(-1)[0] >= SAMPLE_GAP_MIN) own.push(sample);
    }
    samples.set(id, own.slice(-SAMPLES_MAX));
  }
}

function addEvents(added) {
  const key = (event) => `${event.at} ${event.node} ${event.text}`;
  const known = new Set(events.map(key));
  const fresh = added.filter((event) => !known.has(key(event)));
  if (fresh.length === 0) return;
  events = [...events, ...fresh].sort((a, b) => a.at - b.at).slice(-EVENTS_MAX);
}

const HANDLERS = {
  history(history) {
    viewer.user = history.user;
    addSamples(history.samples);
    addEvents(history.events);
  },
  update(update) {
    if (performance.now() - heardAt >= SILENT_AFTER) openedAt = performance.now();
    [heardAt, clock] = [performance.now(), update.now];
    refusal = null;
    viewer.node = update.node.id;
    put(update.node, true);
    update.others.forEach((state) => put(state, false));
    addSamples(update.samples);
    addEvents(update.events);
    changed();
  },
  messages: (messages) => messageListener(messages),
};

/** Watches the cluster while the page is visible. */
export function connect() {
  openedAt = performance.now();
  stream?.abort();
  // Hidden pages cost nothing. Browsers also limit the number of streams.
  if (document.hidden) {
    // The tab must not keep showing an old verdict.
    document.title = "Coracle";
    return;
  }
  stream = new AbortController();
  const onEnd = (refused) => {
    heardAt = -Infinity;
    refusal = refused;
    changed();
  };
  follow(stream.signal, (name, json) => HANDLERS[name]?.(JSON.parse(json)), onEnd);
}

// Silence is a change, too: nodes stop to respond.
setInterval(changed, 1000);
