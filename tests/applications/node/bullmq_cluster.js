// BullMQ on ioredis's Cluster client.
const assert = require("node:assert/strict");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");
const { clusterNodes, main, until } = require("./_common");

main(async () => {
  const queue = new Queue("{images}", { connection: new Cluster(clusterNodes) });
  new Worker("{images}", async (job) => job.data.width / 2, { connection: new Cluster(clusterNodes) });
  const { id } = await queue.add("shrink", { width: 640 });
  await until("the job completes", async () => (await queue.getJobState(id)) === "completed");
  assert.equal((await queue.getJob(id)).returnvalue, 320);
});
