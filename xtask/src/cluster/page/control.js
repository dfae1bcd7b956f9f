// Buttons that change the cluster, the running word count, and the tour. `cargo xtask cluster` adds this to the dashboard.

import * as dom from "./dom.js";
import { changed, onChange, onMessages, setName, setProcess } from "./model.js";
import { Network } from "./network.js";
import { createTour } from "./tour.js";

const POLL_INTERVAL = 500;
/** Time in milliseconds after which the page shows that an action takes longer. */
const WAITING_AFTER = 500;

const { byId, element, formatNumber, keepChildren, setAttribute, setText } = dom;
/** Latest state of the nodes' processes, of the links, and of the word count. */
let control = { busy: "the cluster has not started yet", nodes: [], cut: [], words: {} };
/** The same as JSON. */
let latest = "";
/** IDs of all nodes that there have been. */
const known = new Set();

function showResult(text, isProblem = false) {
  setText(byId("result"), text);
  byId("result").classList.toggle("problem", isProblem);
}

/** Performs an action on nodes, and shows its result. */
async function perform(action, ...numbers) {
  const path = ["control", action, ...numbers].join("/");
  showResult("");
  // A change of the members waits for a majority.
  const waiting = setTimeout(() => showResult("Waiting for the cluster …"), WAITING_AFTER);
  const response = await fetch(path, { method: "POST" }).catch(() => null);
  const text = response ? await response.text() : "`cargo xtask cluster` is not responding.";
  clearTimeout(waiting);
  showResult(text, !response?.ok);
  await poll();
}

async function poll() {
  // Without `no-store`, the browser would write each response to its disk.
  const request = fetch("control/state", { cache: "no-store" }).then((response) => (response.ok ? response.text() : latest));
  const state = await request.catch(() => latest);
  if (state === latest) return;
  latest = state;
  control = JSON.parse(state);
  const members = control.nodes.filter(({ id }) => id);
  for (const { id, number, is_running: isRunning, is_paused: isPaused } of members) {
    known.add(id);
    setName(id, `Node ${number}`);
    setProcess(id, isRunning && !isPaused ? "running" : "stopped");
  }
  [...known].filter((id) => members.every((member) => member.id !== id)).forEach((id) => setProcess(id, "removed"));
  changed();
}

async function keepPolling() {
  if (!document.hidden) await poll();
  setTimeout(keepPolling, POLL_INTERVAL);
}

/** Returns the buttons of a node: the action, the text, and whether it is disabled. Each has a fixed place, so that the focus stays. */
function buttonsOf(node, leader) {
  const { is_running: isRunning, is_paused: isPaused, disk } = node;
  const others = control.nodes.filter((other) => other !== node);
  const isCutOff = others.every(({ number }) => control.cut.some((link) => link.includes(number) && link.includes(node.number)));
  return [
    isRunning ? ["kill", "Kill"] : ["restart", "Restart"],
    isPaused ? ["resume", "Resume"] : ["pause", "Pause", !isRunning],
    isCutOff ? ["reconnect", "Reconnect"] : ["isolate", "Isolate"],
    disk === "slow" ? ["repair", "Repair disk"] : ["slow", "Slow disk"],
    disk === "full" ? ["repair", "Repair disk"] : ["fill", "Fill disk"],
    ["transfer", "Make leader", !isRunning || isPaused || leader?.id === node.id],
    ["remove", "Remove"],
  ];
}

function updateButtons(actions, node, leader) {
  const create = () => element("button", { type: "button", click: (event) => perform(event.target.dataset.action, node.number) });
  const places = buttonsOf(node, leader).map((button, place) => ({ place, button }));
  keepChildren(actions, places, ({ place }) => place, create, (button, { button: [action, text, isDisabled] }) => {
    setAttribute(button, "data-action", action);
    setAttribute(button, "aria-label", `${text}: node ${node.number}`);
    button.disabled = Boolean(control.busy || isDisabled);
    setText(button, text);
  });
}

function describeWords({ done = 0, total = 0, rounds, words, wrong, problem }) {
  if (wrong) return `${formatNumber(wrong)} counts were wrong.`;
  const present = total ? `${formatNumber(done)} of ${formatNumber(total)} words counted. ` : "The word count has not started yet. ";
  const before = rounds ? `All counts were correct in ${formatNumber(rounds)} earlier rounds (${formatNumber(words)} words). ` : "";
  return present + before + (problem ? `The last round did not finish: ${problem}` : "");
}

const tour = createTour(perform);
const network = new Network(dom);

function createControls() {
  const button = (id, text, click) => element("button", { type: "button", id, click }, text);
  const cut = (from, to) => perform("cut", byId(from).value, byId(to).value);
  const both = () => cut("from", "to").then(() => cut("to", "from"));
  return element(
    "section",
    { id: "controls", class: "card", "aria-labelledby": "controls-title" },
    element("div", { class: "head" }, element("h2", { id: "controls-title" }, "Controls"), button("add", "Add a node", () => perform("add"))),
    element("p", { id: "words" }),
    element(
      "div",
      { class: "actions" },
      element(
        "div",
        { class: "link" },
        element("label", { for: "from" }, "Link from"),
        element("select", { id: "from" }),
        element("label", { for: "to" }, "to"),
        element("select", { id: "to" }),
      ),
      button("cut", "Cut one way", () => cut("from", "to")),
      button("cut-both", "Cut both ways", both),
      button("restore", "Restore all", () => perform("restore")),
    ),
    element("p", { id: "result", role: "status" }, "Use the buttons on each card to kill, pause or isolate a node, or to inject disk faults."),
    element("p", { id: "cut-links" }),
  );
}

function updateControls({ busy, nodes, cut, words }) {
  setText(byId("words"), busy ? `The buttons are disabled: ${busy}.` : describeWords(words));
  byId("words").classList.toggle("problem", words.wrong > 0);
  setText(byId("cut-links"), cut.length ? `Cut links: ${cut.map(([from, to]) => `node ${from} to node ${to}`).join(", ")}` : "");
  ["from", "to"].forEach((id, at) => {
    const isNew = byId(id).children.length === 0;
    const create = ({ number }) => element("option", { value: number }, `node ${number}`);
    keepChildren(byId(id), nodes, ({ number }) => number, create, () => {});
    // The two selected nodes have to differ.
    if (isNew && nodes.length > at) byId(id).selectedIndex = at;
  });
  ["add", "cut", "cut-both", "restore"].forEach((id) => (byId(id).disabled = Boolean(busy)));
}

function update(cluster) {
  for (const node of control.nodes) {
    const actions = document.querySelector(`.node[data-node="${node.id}"] .actions`);
    if (actions) updateButtons(actions, node, cluster.leader);
  }
  updateControls(control);
  tour.update(cluster, control);
  const idOf = (number) => control.nodes.find((node) => node.number === number)?.id;
  network.update(cluster, control.cut.map((link) => link.map(idOf)));
}

const guide = element("div", { class: "guide" }, tour.section, createControls());
byId("members").before(element("div", { class: "columns" }, network.section, guide));
// This keeps the map and the nodes' buttons on the first screen.
byId("charts").after(byId("vitals"));
onMessages((messages) => network.add(messages));
onChange(update);
keepPolling();
