// Server addresses and helpers. xtask/src/compat/mod.rs describes the environment variables.
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");

const addresses = (variable) => process.env[variable].split(",").map((port) => ({ host: "127.0.0.1", port: +port }));

/** Runs an application, and exits without waiting for its open connections. */
function main(application) {
  application().then(
    () => process.exit(0),
    (error) => {
      console.error(error);
      process.exit(1);
    },
  );
}

async function until(condition, isTrue) {
  const deadline = Date.now() + 60_000;
  while (!(await isTrue())) {
    assert(Date.now() < deadline, `timed out: ${condition}`);
    await sleep(20);
  }
}

/** Adds numbers to a set while a node is killed, and checks that writes resume and that none is lost. */
async function writeThroughFailover(add, members) {
  const acknowledged = [];
  let next = 0;
  const write = async () => {
    const number = String(next++);
    try {
      await add("numbers", number);
      acknowledged.push(number);
    } catch (error) {
      console.error(error.message);
    }
  };
  await until("the first writes", () => write().then(() => acknowledged.length >= 10));
  console.log("underway");
  let goal = Infinity;
  process.stdin.once("data", () => {
    goal = acknowledged.length + 20;
  });
  await until("writes after the failover", () => write().then(() => acknowledged.length >= goal));
  const stored = new Set(await members("numbers"));
  assert.deepEqual(
    acknowledged.filter((number) => !stored.has(number)),
    [],
  );
}

module.exports = {
  nodes: addresses("REDIS_PORTS"),
  sentinels: addresses("SENTINEL_PORTS"),
  clusterNodes: addresses("CLUSTER_PORTS"),
  masterName: process.env.MASTER_NAME,
  main,
  until,
  writeThroughFailover,
};
