// The dashboard: connects the parts of the page with the stream of events.

import { createCharts } from "./chart.js";
import { followClients } from "./clients.js";
import { byId, element, formatDate, formatTime, keepChildren, setText } from "./dom.js";
import { browseKeys } from "./keys.js";
import { connect, nameOf, onChange, withNames } from "./model.js";
import { showNodes } from "./nodes.js";
import { showOverview } from "./overview.js";

let shownEvents = null;

function showEvents(list, events) {
  if (events === shownEvents) return;
  shownEvents = events;
  const create = ({ at, kind }) =>
    element("li", { "data-kind": kind }, element("time", { datetime: new Date(at).toISOString(), title: formatDate(at) }, formatTime(at)), " ", element("span"));
  const text = ({ node, text }) => `${nameOf(node)} ${withNames(text)}`;
  const key = ({ at, node, text }) => `${at} ${node} ${text}`;
  // The newest event comes first, so that it is visible without scrolling.
  keepChildren(list, [...events].reverse(), key, create, (item, event) => setText(item.lastChild, text(event)));
}

onChange((cluster) => {
  showOverview(cluster);
  showNodes(byId("nodes"), byId("scale"), cluster);
  showEvents(byId("events"), cluster.events);
});
createCharts(byId("charts")).forEach(onChange);
browseKeys();
followClients();
// The browser asks for credentials when the page itself is refused.
byId("sign-in").addEventListener("click", () => location.reload());
document.addEventListener("visibilitychange", connect);
connect();
