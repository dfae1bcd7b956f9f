// Uses a cluster through clients that are generated from the proto files while this runs.
//
// Usage: client.js PROTO_FOLDER HOST:PORT[,HOST:PORT...]

const assert = require("node:assert");
const path = require("node:path");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");
const protobuf = require("protobufjs");

const DEADLINE_MS = 20000;
// Errors after which a request had no effect, and may succeed later (see kv.proto).
// A new cluster supports transactions once all its nodes have started.
const SAFE_TO_RETRY = ["LEVEL_NOT_LEADER", "LEVEL_UNAVAILABLE", "LEVEL_BUSY", "LEVEL_NO_SPACE", "LEVEL_UNSUPPORTED"];

const [protos, addresses] = process.argv.slice(2);
const file = path.join(protos, "coracle/v1/kv.proto");
const options = { keepCase: true, longs: String, defaults: true, oneofs: true };
const { KeyValueStore } = grpc.loadPackageDefinition(loader.loadSync(file, options)).coracle.v1;

const CoracleError = protobuf.loadSync(file).lookupType("coracle.v1.Error");
const RpcStatus = protobuf.parse(`
  syntax = "proto3";
  message Any { string type_url = 1; bytes value = 2; }
  message Status { int32 code = 1; string message = 2; repeated Any details = 3; }
`).root.lookupType("Status");

/** Returns the error in the details of a failed call. */
function errorIn(failure) {
  const [details] = failure.metadata.get("grpc-status-details-bin");
  assert(details, failure);
  const status = RpcStatus.decode(details);
  assert.strictEqual(status.code, failure.code);
  return CoracleError.decode(status.details[0].value);
}

/** Makes a call, and repeats it after errors without effect. */
async function call(client, method, request) {
  const deadline = Date.now() + DEADLINE_MS;
  for (;;) {
    try {
      return await new Promise((resolve, reject) => {
        client[method](request, { deadline }, (failure, answer) => (failure ? reject(failure) : resolve(answer)));
      });
    } catch (failure) {
      if (Date.now() > deadline || !SAFE_TO_RETRY.includes(errorIn(failure).code)) throw failure;
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  }
}

const bytes = (text) => Buffer.from(text);
const put = (key, value) => ({ put: { key: bytes(key), value: bytes(value) } });
const increment = (key) => ({ transaction: { then: [{ increment: { key: bytes(key), by: 1 } }] } });

async function useKeyValueStore(nodes) {
  await call(nodes[0], "Transact", { transaction: { then: [put("a", "1"), put("b", "text")] } });
  for (const node of nodes) {
    const { values } = await call(node, "GetMany", { keys: [bytes("a"), bytes("missing")] });
    assert.deepStrictEqual([values[0].value.value.toString(), values[1].value], ["1", null]);
    const page = await call(node, "Scan", {});
    assert.deepStrictEqual([page.entries.map((entry) => entry.key.toString()), page.more], [["a", "b"], false]);
  }
  const { session } = await call(nodes[0], "OpenSession", {});
  for (const node of nodes) {
    // A retried write returns its original result.
    const { results } = await call(node, "Transact", { ...increment("n"), idempotency_key: { session, sequence: 1 } });
    assert.strictEqual(results[0].integer, "1");
  }
}

async function readErrors(node) {
  const failure = await call(node, "Transact", increment("b")).catch((failure) => failure);
  assert.strictEqual(failure.code, grpc.status.FAILED_PRECONDITION);
  assert.strictEqual(errorIn(failure).code, "LEVEL_NOT_AN_INTEGER");
}

async function watchChanges(node) {
  await call(node, "Count", {});
  const key = { key: bytes("w") };
  const watch = node.Watch({ range: { from: key, to: key } }, { deadline: Date.now() + DEADLINE_MS });
  const messages = watch[Symbol.asyncIterator]();
  const begin = await messages.next();
  assert.deepStrictEqual(begin.value.entries[0].changes, []);
  const transaction = { conditions: [{ absent: bytes("w") }], then: [put("w", "1")] };
  assert((await call(node, "Transact", { transaction })).succeeded);
  let changes = [];
  while (changes.length === 0) {
    const message = await messages.next();
    changes = message.value.entries.flatMap((entry) => entry.changes);
  }
  assert.strictEqual(changes[0].put.value.toString(), "1");
}

async function main() {
  const credentials = grpc.credentials.createInsecure();
  const nodes = addresses.split(",").map((address) => new KeyValueStore(address, credentials));
  await useKeyValueStore(nodes);
  await readErrors(nodes[nodes.length - 1]);
  await watchChanges(nodes[0]);
  console.log("ok");
}

main().then(
  () => process.exit(0),
  (failure) => {
    console.error(failure);
    process.exit(1);
  },
);
