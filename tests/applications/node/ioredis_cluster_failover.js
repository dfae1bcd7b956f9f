// ioredis's Cluster client finds a live node by itself.
const { Cluster } = require("ioredis");
const { clusterNodes, main, writeThroughFailover } = require("./_common");

main(async () => {
  const client = new Cluster(clusterNodes);
  client.on("error", (error) => console.error(error.message));
  await writeThroughFailover(client.sadd.bind(client), client.smembers.bind(client));
});
