// The dashboard: connects the parts of the page with the stream of events.

import { showCharts } from "./chart.js";
import { element, keepChildren, setText } from "./dom.js";
import { selection, showKeys, watchSearch } from "./keys.js";
import { connect, nameOf, onChange, withNames } from "./model.js";
import { showNodes } from "./nodes.js";

const byId = (id) => document.getElementById(id);
const time = new Intl.DateTimeFormat("en", { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

function summaryOf({ isConnected, leader, members, nodes }) {
  if (!isConnected) return "Connection lost. Reconnecting…";
  const up = nodes.filter((node) => node.isUp && members.some((member) => member.id === node.id)).length;
  const responding = `${up} of ${members.length} members up.`;
  return leader ? `${nameOf(leader.id)} is the leader (term ${leader.term}). ${responding}` : `No leader. ${responding}`;
}

let shownEvents = null;

function showEvents(list, events) {
  if (events === shownEvents) return;
  shownEvents = events;
  const create = ({ at, kind }) =>
    element("li", { "data-kind": kind }, element("time", { datetime: new Date(at).toISOString() }, time.format(at)), " ", element("span"));
  const text = ({ node, text }) => `${nameOf(node)} ${withNames(text)}`;
  const key = ({ at, node, text }) => `${at} ${node} ${text}`;
  // The newest event comes first, so that it is visible without scrolling.
  keepChildren(list, [...events].reverse(), key, create, (item, event) => setText(item.lastChild, text(event)));
}

/** Shows the work of the selected node, or of the leader. */
function showWork({ leader, nodes, samples }) {
  const select = byId("charted");
  const options = [{ id: "", name: "the leader" }, ...nodes.map(({ id }) => ({ id, name: nameOf(id) }))];
  keepChildren(select, options, ({ id }) => id, ({ id }) => element("option", { value: id }), (option, { name }) => setText(option, name));
  const id = select.value || leader?.id;
  if (id) showCharts(byId("charts"), id, samples.get(id) ?? []);
}

function show(cluster) {
  setText(byId("cluster"), cluster.cluster);
  setText(byId("summary"), summaryOf(cluster));
  showNodes(byId("nodes"), byId("scale"), cluster);
  showWork(cluster);
  showEvents(byId("events"), cluster.events);
}

const watch = () => connect(selection(), showKeys);
onChange(show);
watchSearch(watch);
document.addEventListener("visibilitychange", watch);
watch();
