// BullMQ knows only the Sentinel addresses, and must process every acknowledged job while nodes are killed.
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { main, masterName, sentinels } = require("./_common");

const JOBS = Number(process.env.JOBS);
const PRODUCERS = 16;
/** A job whose reply was lost stays locked for 30 s, and BullMQ then needs up to two checks to find it stalled. */
const PATIENCE_MS = 150_000;

main(async () => {
  const connection = { sentinels, name: masterName };
  const report = (error) => console.error(error.message);
  const queue = new Queue("jobs", { connection, defaultJobOptions: { removeOnComplete: true } }).on("error", report);
  const runs = new Map();
  let lastRun = Date.now();
  const work = async ({ data: { number } }) => {
    runs.set(number, (runs.get(number) ?? 0) + 1);
    lastRun = Date.now();
    if (runs.size === Math.min(100, JOBS)) console.log("underway");
  };
  for (let n = 0; n < 2; n++) new Worker("jobs", work, { connection, concurrency: 16 }).on("error", report);

  const acknowledged = [];
  let next = 0;
  const produce = async () => {
    while (acknowledged.length < JOBS) {
      assert(Date.now() - lastRun < PATIENCE_MS, "the workers have stopped");
      const number = next++;
      try {
        await queue.add("job", { number });
        acknowledged.push(number);
      } catch (error) {
        report(error);
        await sleep(100);
      }
    }
  };
  await Promise.all(Array.from({ length: PRODUCERS }, produce));

  const lost = () => acknowledged.filter((number) => !runs.has(number));
  while (lost().length > 0 && Date.now() - lastRun < PATIENCE_MS) await sleep(100);
  const duplicated = [...runs.values()].filter((count) => count > 1).length;
  console.log(
    `result: ${acknowledged.length} acknowledged, ${runs.size} processed, ${duplicated} duplicated, ${lost().length} lost`,
  );
  assert.deepEqual(lost(), []);
});
