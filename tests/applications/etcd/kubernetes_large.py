"""Two Kubernetes API servers start against 1 GB of objects while a third writes, without a failed request."""

import json
import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from _common import URLS, require, until
from _kubernetes import MAPS, WRITERS, Api, api_server

OBJECT_BYTES = 50_000
OBJECTS = int(os.environ.get("KUBERNETES_MB", "1000")) * 1_000_000 // OBJECT_BYTES
METADATA_ONLY = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


def write(api: Api, stop: threading.Event) -> Counter[int]:
    """Creates small objects until `stop` is set. Counts the status codes."""
    codes: Counter[int] = Counter()
    while not stop.is_set():
        codes.update(api.create([f"small-{codes.total() + number}" for number in range(WRITERS)]))
        stop.wait(0.1)
    return codes


def cached_objects(api: Api) -> int:
    """Counts the large objects in the watch cache, which rejects requests until it has listed all objects."""
    response = api.get(f"{MAPS}?labelSelector=test&resourceVersion=0", METADATA_ONLY)
    items = json.load(response)["items"] if response.status == 200 else []
    return sum(item["metadata"]["name"].startswith("large-") for item in items)


def start(servers: ExitStack) -> Api:
    api = servers.enter_context(api_server(URLS, watch_cache=True))
    until("the watch cache is complete", lambda: cached_objects(api) == OBJECTS, seconds=600)
    return api


def store_errors(api: Api) -> list[str]:
    """Returns the counters of failed etcd requests, which an API server may have retried without telling its client."""
    metrics = api.get("/metrics").read().decode().splitlines()
    assert any(line.startswith("etcd_requests_total") for line in metrics), "this check needs Kubernetes 1.28 or later"
    return [line for line in metrics if line.startswith("etcd_request_errors_total") and not line.endswith(" 0")]


require("kube-apiserver", "openssl")
with ExitStack() as servers, ThreadPoolExecutor() as pool:
    writer = servers.enter_context(api_server(URLS))
    created = Counter(writer.create([f"large-{number}" for number in range(OBJECTS)], OBJECT_BYTES))
    assert set(created) == {201}, created

    began, stop = time.monotonic(), threading.Event()
    writing = pool.submit(write, writer, stop)
    try:
        starters = list(pool.map(start, [servers, servers]))
    finally:
        stop.set()
    seconds, codes = time.monotonic() - began, writing.result()
    print(f"result: {OBJECTS} objects cached in {seconds:.0f} s, {codes[201]} of {codes.total()} writes succeeded")
    assert set(codes) == {201}, codes
    errors = [line for api in [writer, *starters] for line in store_errors(api)]
    assert not errors, errors
    assert "etcdserver: too many requests" not in Path("kube-apiserver.log").read_text()
