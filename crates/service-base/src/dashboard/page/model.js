// State of the cluster, as the stream of events reports it. `admin/node_state.rs` has the fields of a node.

/** Time in milliseconds after which the state of a silent node is old. */
const SILENT_AFTER = 3500;
/** Number of samples that a chart shows: five minutes. */
const SAMPLES_MAX = 300;
const EVENTS_MAX = 100;
/** Shortest time between two updates of the page. Each node reports several times a second, and at other times than the others. */
const UPDATE_INTERVAL = 250;
/** Time before the next attempt if the node rejects the stream. */
const RETRY_AFTER = 3000;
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
let source = null;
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
  const isRunning = (id) => (processes.get(id) ?? "running") === "running";
  const isFresh = (state) => isRunning(state.id) && now - state.arrived < SILENT_AFTER;
  const fresh = [...states.values()].filter(isFresh);
  const leaders = fresh.filter((state) => state.role === "leader").sort((a, b) => b.term - a.term);
  const leader = leaders[0] ?? null;
  // Without a leader, the first node that responds shows the members, and then the last known state.
  const reporter = leader ?? fresh[0] ?? [...states.values()].at(-1);
  const members = (reporter?.members ?? []).filter(({ id }) => processes.get(id) !== "removed");
  const nodes = members.map((member) => nodeOf(member, states.get(member.id), isFresh, leader));
  // A node that was removed, or has not joined yet, reports its own state.
  for (const state of fresh) {
    if (!members.some((member) => member.id === state.id)) nodes.push(nodeOf({ id: state.id }, state, isFresh, leader));
  }
  nodes.sort((a, b) => order.compare(a.label, b.label));
  const isConnected = now - heardAt < SILENT_AFTER;
  const isLoading = now - openedAt < SILENT_AFTER && !(isConnected && nodes.every((node) => node.isUp));
  assignColors(nodes, isLoading && nodes.some((node) => !states.has(node.id)));
  return { cluster: reporter?.cluster ?? "", isConnected, isLoading, now: clock, leader, members, nodes, events, samples };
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

function nodeOf(member, state, isFresh, leader) {
  const isUp = state !== undefined && isFresh(state);
  const node = { ...state, id: member.id, label: nameOf(member.id), member, isUp };
  if (isUp && leader && leader.id !== node.id && node.leader === leader.id && member.match > node.durable) {
    // The leader has heard of these entries since the node's last report.
    node.durable = member.match;
    node.last = Math.max(node.last, member.match);
  }
  if (leader?.id === node.id) {
    // A follower's report may be newer, and the leader has every committed entry.
    node.commit = Math.max(...[...states.values()].filter(({ term }) => term === node.term).map(({ commit }) => commit));
    node.last = Math.max(node.last, node.commit);
  }
  return node;
}

function put(state, isDirect, at) {
  const now = performance.now();
  const known = states.get(state.id);
  // A node's own report is newer than what another one has been told.
  if (!isDirect && known?.isDirect && now - known.arrived < SILENT_AFTER) return;
  states.set(state.id, { ...state, arrived: now, isDirect });
  if (isDirect) state.members.forEach(({ id, name }) => states.has(id) || setName(id, name, reportedNames));
  setName(state.id, state.name, reportedNames);
  const own = samples.get(state.id) ?? [];
  const last = own.at(-1);
  // A rate needs two measurements, so the first reports about another node have none.
  const hasRates = isDirect || now - openedAt > SILENT_AFTER;
  if (hasRates && (!last || at - last[0] >= 1000)) own.push([at, state.rates]);
  samples.set(state.id, own.slice(-SAMPLES_MAX));
}

function addEvents(added) {
  const key = (event) => `${event.at} ${event.node} ${event.text}`;
  const known = new Set(events.map(key));
  const fresh = added.filter((event) => !known.has(key(event)));
  if (fresh.length === 0) return;
  events = [...events, ...fresh].sort((a, b) => a.at - b.at).slice(-EVENTS_MAX);
}

/** Watches the cluster while the page is visible. */
export function connect() {
  openedAt = performance.now();
  open();
}

function open() {
  source?.close();
  source = null;
  // Hidden pages cost nothing. Browsers also limit the number of streams.
  if (document.hidden) {
    // The tab must not keep showing an old verdict.
    document.title = "Coracle";
    return;
  }
  const current = new EventSource("events");
  source = current;
  const listen = (name, handle) => current.addEventListener(name, (event) => handle(JSON.parse(event.data)));
  listen("history", (history) => {
    samples.set(history.node, history.samples);
    addEvents(history.events);
    changed();
  });
  listen("update", (update) => {
    if (performance.now() - heardAt >= SILENT_AFTER) openedAt = performance.now();
    [heardAt, clock] = [performance.now(), update.now];
    put(update.node, true, update.now);
    update.others.forEach((state) => put(state, false, update.now));
    addEvents(update.events);
    changed();
  });
  listen("messages", (messages) => messageListener(messages));
  current.addEventListener("error", () => {
    heardAt = -Infinity;
    changed();
    // The browser connects again after a lost connection, but not after a rejection.
    if (current.readyState === EventSource.CLOSED) {
      setTimeout(() => source === current && open(), RETRY_AFTER);
    }
  });
}

// Silence is a change, too: nodes stop to respond.
setInterval(changed, 1000);
