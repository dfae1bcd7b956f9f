// rate-limiter-flexible admits exactly its limit when concurrent requests arrive on all nodes.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
const { main, nodes } = require("./_common");

main(async () => {
  const limiters = nodes.map((node) => new RateLimiterRedis({ storeClient: new Redis(node), points: 25, duration: 600 }));
  const results = await Promise.allSettled(Array.from({ length: 90 }, (_, n) => limiters[n % 3].consume("alice")));
  assert.equal(results.filter(({ status }) => status === "fulfilled").length, 25);
  assert.equal(results.filter(({ reason }) => reason instanceof RateLimiterRes).length, 65);
  await limiters[0].delete("alice");
  assert.equal((await limiters[1].consume("alice")).remainingPoints, 24);
});
