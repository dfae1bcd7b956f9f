"""Uses a cluster through stubs that are generated from the proto files.

Usage: client.py PROTO_FOLDER HOST:PORT[,HOST:PORT...]
"""

import pathlib
import sys
import tempfile
import time

import grpc
from grpc_status import rpc_status
from grpc_tools import protoc

DEADLINE = 20
# Errors after which a request had no effect, and may succeed later (see kv.proto).
SAFE_TO_RETRY = {"LEVEL_NOT_LEADER", "LEVEL_UNAVAILABLE", "LEVEL_BUSY", "LEVEL_NO_SPACE"}


def generate(protos, folder):
    """Generates the stubs, and makes them importable."""
    files = sorted(str(file.relative_to(protos)) for file in pathlib.Path(protos).glob("coracle/v1/*.proto"))
    options = [f"--proto_path={protos}", f"--python_out={folder}", f"--grpc_python_out={folder}"]
    assert protoc.main(["protoc", *options, *files]) == 0, "the stubs cannot be generated"
    sys.path.insert(0, folder)


def error_in(failure):
    """Returns the error in the details of a failed call. The library checks their form."""
    status = rpc_status.from_call(failure)
    error = kv.Error()
    assert status is not None and status.details[0].Unpack(error), failure
    return error


def call(method, request):
    """Makes a call, and repeats it after errors without effect."""
    until = time.monotonic() + DEADLINE
    while True:
        try:
            return method(request, timeout=DEADLINE)
        except grpc.RpcError as failure:
            # A new cluster supports transactions once all its nodes have started.
            codes = SAFE_TO_RETRY | {"LEVEL_UNSUPPORTED"}
            if time.monotonic() > until or error_in(failure).code not in codes:
                raise
            time.sleep(0.05)


def increment(key, **fields):
    step = kv.Step(increment=kv.Increment(key=key, by=1))
    return kv.TransactRequest(transaction=kv.Transaction(then=[step]), **fields)


def use_key_value_store(nodes):
    for key, value in [(b"a", b"1"), (b"b", b"text"), (b"c", b"3")]:
        call(nodes[0].Put, kv.PutRequest(key=key, value=value))
    for node in nodes:
        assert call(node.Get, kv.GetRequest(key=b"a")).value.value == b"1"
        assert not call(node.Get, kv.GetRequest(key=b"missing")).HasField("value")
        page = call(node.Scan, kv.ScanRequest())
        assert [entry.key for entry in page.entries] == [b"a", b"b", b"c"] and not page.more, page


def count_on_streams(nodes):
    """Sends the same increments through each node. With a session, they take effect once."""
    session = call(nodes[0].OpenSession, kv.OpenSessionRequest()).session
    numbers = range(1, 101)
    until = time.monotonic() + DEADLINE
    for node in nodes:
        sums = {}
        while len(sums) < len(numbers):
            assert time.monotonic() < until, sums
            calls = [increment_once(session, number) for number in numbers if number not in sums]
            for message in node.Pipeline(iter([kv.PipelineRequest(calls=calls)]), timeout=DEADLINE):
                # A failed call is retried with the same number.
                applied = [reply for reply in message.replies if reply.HasField("transact")]
                sums.update({reply.id: reply.transact.results[0].integer for reply in applied})
        assert set(sums.values()) == set(numbers), sums
    call(nodes[0].CloseSession, kv.CloseSessionRequest(session=session))


def increment_once(session, number):
    key = kv.IdempotencyKey(session=session, sequence=number)
    return kv.PipelineCall(id=number, transact=increment(b"n", idempotency_key=key))


def read_errors(nodes):
    try:
        call(nodes[-1].Transact, increment(b"b"))
    except grpc.RpcError as failure:
        error = error_in(failure)
        assert failure.code() == grpc.StatusCode.FAILED_PRECONDITION, failure
        assert (error.code, error.key) == ("LEVEL_NOT_AN_INTEGER", "b"), error
    else:
        raise AssertionError("a text was incremented")


def watch_changes(nodes):
    call(nodes[0].Count, kv.CountRequest())
    key = kv.Bound(key=b"w")
    watch = nodes[0].Watch(kv.WatchRequest(range=kv.KeyRange(**{"from": key, "to": key})), timeout=DEADLINE)
    assert not next(watch).entries[0].changes, "the first entry says where the watch begins"
    put_once = kv.Transaction(
        conditions=[kv.Condition(absent=b"w")], then=[kv.Step(put=kv.PutStep(key=b"w", value=b"1"))]
    )
    succeeded = [call(node.Transact, kv.TransactRequest(transaction=put_once)).succeeded for node in nodes]
    assert succeeded == [True] + [False] * (len(nodes) - 1), succeeded
    changes = []
    while not changes:
        changes = [change for entry in next(watch).entries for change in entry.changes]
    assert changes[0].put.value == b"1", changes
    watch.cancel()


if __name__ == "__main__":
    protos, addresses = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        generate(protos, folder)
        from coracle.v1 import kv_pb2 as kv, kv_pb2_grpc

        channels = [grpc.insecure_channel(address) for address in addresses.split(",")]
        nodes = [kv_pb2_grpc.KeyValueStoreStub(channel) for channel in channels]
        use_key_value_store(nodes)
        count_on_streams(nodes)
        read_errors(nodes)
        watch_changes(nodes)
    print("ok")
