// node-redis's Cluster client finds a live node by itself.
const { createCluster } = require("redis");
const { clusterNodes, main, writeThroughFailover } = require("./_common");

main(async () => {
  const client = createCluster({ rootNodes: clusterNodes.map((socket) => ({ socket })) });
  client.on("error", (error) => console.error(error.message));
  await client.connect();
  await writeThroughFailover(client.sAdd.bind(client), client.sMembers.bind(client));
});
