// BullMQ's priorities, delays, retries, deduplication, flows and schedulers, with each role on another node.
const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const { main, nodes, until } = require("./_common");

main(async () => {
  const queue = new Queue("mail", { connection: nodes[0] });
  const events = new QueueEvents("mail", { connection: nodes[2], lastEventId: "0" });
  const result = (job) => job.waitUntilFinished(events, 60_000);
  const low = await queue.add("low", {}, { priority: 9 });
  await queue.add("high", {}, { priority: 1 });
  await queue.addBulk([1, 2].map(() => ({ name: "once", data: {}, opts: { deduplication: { id: "same" } } })));

  const order = [];
  const work = async (job) => {
    order.push(job.name);
    await job.log("started");
    await job.updateProgress(50);
    if (job.attemptsMade < job.data.failures) throw new Error("planned failure");
    return Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value, job.data.value ?? 0);
  };
  new Worker("mail", work, { connection: nodes[1] });
  await result(low);
  assert.deepEqual(order, ["once", "high", "low"]);

  assert.equal(await result(await queue.add("delayed", { value: 3 }, { delay: 200 })), 3);
  assert.equal(await result(await queue.add("retried", { value: 4, failures: 2 }, { attempts: 3, backoff: 50 })), 4);
  const failed = await queue.add("failed", { failures: 9 });
  await assert.rejects(result(failed), /planned failure/);
  assert.deepEqual(await queue.getJobLogs(failed.id), { logs: ["started"], count: 1 });

  const children = [10, 20].map((value) => ({ name: "child", queueName: "mail", data: { value } }));
  const flows = new FlowProducer({ connection: nodes[2] });
  const { job: parent } = await flows.add({ name: "parent", queueName: "mail", data: { value: 1 }, children });
  assert.equal(await result(parent), 31);
  assert.deepEqual(await queue.getJobCounts("completed", "failed", "active"), { completed: 8, failed: 1, active: 0 });

  await queue.upsertJobScheduler("tick", { every: 200 });
  await until("two scheduled jobs", () => order.filter((name) => name === "tick").length >= 2);
  await queue.removeJobScheduler("tick");
  await queue.obliterate({ force: true });
  assert.equal(await queue.getFailedCount(), 0);
});
