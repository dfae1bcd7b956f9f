// Redlock protects a read-modify-write cycle against clients on the other nodes.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const Redlock = require("redlock");
const { main, nodes } = require("./_common");

async function deposit(node) {
  const redis = new Redis(node);
  const redlock = new Redlock([redis], { retryCount: 3000, retryDelay: 10, retryJitter: 10 });
  for (let n = 0; n < 10; n++) {
    const lock = await redlock.lock("account:lock", 60_000);
    const balance = Number(await redis.get("account"));
    await lock.extend(60_000);
    await redis.set("account", balance + 1);
    await lock.unlock();
  }
}

main(async () => {
  await Promise.all(nodes.map(deposit));
  assert.equal(await new Redis(nodes[0]).get("account"), "30");
});
