// Three socket.io servers share rooms and broadcasts through the Redis adapter, each on its own node.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");
const { main, nodes } = require("./_common");

async function start(node, number) {
  const [publisher, subscriber] = [new Redis(node), new Redis(node)];
  await Promise.all([once(publisher, "ready"), once(subscriber, "ready")]);
  const web = http.createServer().listen(0, "127.0.0.1");
  await once(web, "listening");
  const server = new Server(web, { adapter: createAdapter(publisher, subscriber, { requestsTimeout: 60_000 }) });
  server.on("connection", (socket) => socket.join(`room ${number}`));
  // The reply follows the confirmations of the adapter's subscriptions.
  await subscriber.ping();
  const client = connect(`http://127.0.0.1:${web.address().port}`, { transports: ["websocket"] });
  client.on("roll call", (answer) => answer(number));
  await once(client, "connect");
  return { server, client };
}

main(async () => {
  const [first, , last] = await Promise.all(nodes.map(start));
  assert.equal((await first.server.fetchSockets()).length, 3);
  assert.deepEqual((await first.server.timeout(60_000).emitWithAck("roll call")).sort(), [0, 1, 2]);
  first.server.to("room 2").emit("news", "hello");
  assert.deepEqual(await once(last.client, "news"), ["hello"]);
});
