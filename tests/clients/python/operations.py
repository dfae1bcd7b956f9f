"""Executes operations, so that a test can record their history.

Usage: operations.py PROTO_FOLDER HOST:PORT[,HOST:PORT...]

Each line of standard input is an operation: `get KEY`, `put KEY VALUE` or `increment KEY NUMBER`.
When it ends, this prints its result: `value TEXT`, `absent`, `done` or `sum NUMBER`.
After an error, this prints `rejected REASON` if the operation had no effect, or `unknown REASON` if it may have one.
"""

import itertools
import sys
import tempfile

import grpc
from grpc_status import rpc_status

from client import generate

DEADLINE = 5
# Errors after which an operation may have taken effect (see kv.proto). An error without a code comes from the connection.
UNKNOWN = {"LEVEL_OUTCOME_UNKNOWN", "LEVEL_SESSION_EXPIRED", ""}


def execute(node, operation, key, argument=None):
    """Executes an operation without a session, and returns its result."""
    key = key.encode()
    if operation == "get":
        found = node.Get(kv.GetRequest(key=key), timeout=DEADLINE)
        return f"value {found.value.value.decode()}" if found.HasField("value") else "absent"
    if operation == "put":
        node.Put(kv.PutRequest(key=key, value=argument.encode()), timeout=DEADLINE)
        return "done"
    transaction = kv.Transaction(then=[kv.Step(increment=kv.Increment(key=key, by=int(argument)))])
    results = node.Transact(kv.TransactRequest(transaction=transaction), timeout=DEADLINE).results
    return f"sum {results[0].integer}"


def outcome(failure):
    """Returns the outcome of a failed call."""
    status, error = rpc_status.from_call(failure), kv.Error()
    if status is not None:
        status.details[0].Unpack(error)
    return f"{'unknown' if error.code in UNKNOWN else 'rejected'} {failure.code().name} {error.code}"


if __name__ == "__main__":
    protos, addresses = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        generate(protos, folder)
        from coracle.v1 import kv_pb2 as kv, kv_pb2_grpc
    channels = [grpc.insecure_channel(address) for address in addresses.split(",")]
    nodes = itertools.cycle([kv_pb2_grpc.KeyValueStoreStub(channel) for channel in channels])
    node = next(nodes)
    for line in sys.stdin:
        try:
            result = execute(node, *line.split())
        except grpc.RpcError as failure:
            result = outcome(failure)
            # Another node may be able to serve the next operation.
            node = next(nodes)
        print(result, flush=True)
