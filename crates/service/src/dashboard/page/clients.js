// The users and connections that load this node most. Only admins see them.

import { byId, element, formatBytes, formatCount, formatNumber, keepChildren, setText } from "./dom.js";
import { get } from "./request.js";

/**
 * @typedef {object} Client A connection, or the sum over a user's connections if it has no address.
 * @property {string | null} user
 * @property {string | null} port
 * @property {string | null} address
 * @property {number} connections
 * @property {number} memory_bytes
 * @property {number} cpu_share
 * @property {number} requests_per_second
 * @property {number} bytes_per_second
 *
 * @typedef {{ memory_bytes: number, memory_bytes_max: number, heaviest: Client[] }} Clients
 */

const INTERVAL_MS = 2000;

/** @param {Client} client */
const cells = (client) => [
  client.user ?? "–",
  client.address ? `${client.port} ${client.address}` : formatCount(client.connections, "connection"),
  formatBytes(client.memory_bytes),
  `${formatNumber(100 * client.cpu_share)} %`,
  formatNumber(client.requests_per_second),
  formatBytes(client.bytes_per_second),
];

/** @param {Clients | null} clients */
function show(clients) {
  byId("clients")?.toggleAttribute("hidden", !clients);
  if (!clients) return;
  const memory = `${formatBytes(clients.memory_bytes)} of ${formatBytes(clients.memory_bytes_max)} reserved`;
  setText(byId("client-memory"), memory);
  /** @param {Client} client */
  const key = ({ user, port, address }) => JSON.stringify([user, port, address]);
  /** @param {Client} client */
  const create = (client) => element("tr", {}, ...cells(client).map(() => element("td")));
  /** @type {(row: Element, client: Client) => void} */
  const fill = (row, client) => {
    for (const [at, text] of cells(client).entries()) setText(row.children[at], text);
  };
  keepChildren(byId("client-rows"), clients.heaviest, key, create, fill);
}

/** Updates the table for as long as the page is visible. */
export async function followClients() {
  if (!document.hidden) {
    const clients = await get("clients");
    show(clients?.error === undefined ? clients : null);
  }
  setTimeout(followClients, INTERVAL_MS);
}
