"""A Kubernetes API server loses no object and no watch event while nodes are killed."""

import json
import select
import sys
from concurrent.futures import ThreadPoolExecutor

from _common import URLS, require
from _kubernetes import MAPS, api_server


def added(after: str) -> list[str]:
    names = []
    for line in api.get(f"{MAPS}?watch=1&labelSelector=test&resourceVersion={after}"):
        event = json.loads(line)
        assert event["type"] == "ADDED", event
        names.append(event["object"]["metadata"]["name"])
        if names[-1] == "last":
            break
    return names


require("kube-apiserver", "openssl")
with ThreadPoolExecutor() as pool, api_server(URLS) as api:
    watch = pool.submit(added, api.list()[0])
    print("underway", flush=True)
    wanted: list[str] = []
    errors = 0
    for _ in range(6):
        while not select.select([sys.stdin], [], [], 0)[0]:
            names = [f"map-{len(wanted) + number}" for number in range(64)]
            wanted += names
            # A request that was in flight on a killed node fails, and conflicts on its retry if it was applied.
            while failed := sum(code not in (201, 409) for code in api.create(names)):
                errors += failed
        sys.stdin.readline()
    while api.create(["last"])[0] not in (201, 409):
        errors += 1
    assert sorted(watch.result()) == sorted(api.list()[1]) == sorted([*wanted, "last"])
    print(f"result: {len(wanted) + 1} objects, {errors} requests retried")
