// node-redis's Sentinel client finds a live node by itself.
const { createSentinel } = require("redis");
const { main, masterName, sentinels, writeThroughFailover } = require("./_common");

main(async () => {
  const client = createSentinel({ name: masterName, sentinelRootNodes: sentinels });
  client.on("error", (error) => console.error(error.message));
  await client.connect();
  await writeThroughFailover(client.sAdd.bind(client), client.sMembers.bind(client));
});
