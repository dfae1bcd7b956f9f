// Keeps a BullMQ queue busy until standard input closes. Prints each job's time from `add` to completion, in
// microseconds, with several jobs on a line.
import { createRequire } from "node:module";

const [address, inFlight, concurrency] = process.argv.slice(1);
const { Queue, Worker } = createRequire(`${process.cwd()}/`)("bullmq");
const [host, port] = address.split(":");
const connection = { host, port: Number(port) };
const name = `bench-${process.pid}`;

/** @param {unknown} error */
function fail(error) {
  console.error(error);
  process.exit(1);
}

const queue = new Queue(name, { connection, defaultJobOptions: { removeOnComplete: true } }).on("error", fail);
const add = () => queue.add("job", { added: performance.now() }).catch(fail);
/** @type {number[]} */
const latencies = [];
new Worker(name, async () => {}, { connection, concurrency: Number(concurrency) })
  .on("completed", (/** @type {{ data: { added: number } }} */ job) => {
    latencies.push(Math.round(1000 * (performance.now() - job.data.added)));
    add();
  })
  .on("failed", (/** @type {unknown} */ _, /** @type {unknown} */ error) => fail(error))
  .on("error", fail);

for (let job = 0; job < Number(inFlight); job++) add();
setInterval(() => latencies.length > 0 && console.log(latencies.splice(0).join(" ")), 5);
process.stdin.on("end", () => process.exit(0)).resume();
