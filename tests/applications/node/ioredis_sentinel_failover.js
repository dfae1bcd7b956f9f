// ioredis's Sentinel client finds a live node by itself.
const Redis = require("ioredis");
const { main, masterName, sentinels, writeThroughFailover } = require("./_common");

main(async () => {
  const client = new Redis({ sentinels, name: masterName });
  client.on("error", (error) => console.error(error.message));
  await writeThroughFailover(client.sadd.bind(client), client.smembers.bind(client));
});
