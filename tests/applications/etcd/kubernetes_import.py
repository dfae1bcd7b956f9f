"""A Kubernetes cluster that ran on etcd keeps its objects after `coracle import etcd`. Also measures both stores."""

import time
from contextlib import ExitStack

from _common import CORACLE, URLS, free_port, node, require, run, started
from _kubernetes import Api, api_server

OBJECTS = 5000


def fill(api: Api, store: str) -> None:
    began = time.monotonic()
    assert set(api.create([f"map-{number}" for number in range(OBJECTS)])) == {201}
    print(f"result: {OBJECTS / (time.monotonic() - began):.0f} objects/s on {store}")


require("kube-apiserver", "openssl", "etcd")
with api_server(URLS) as api:
    fill(api, "Coracle")

clients, peers = ([f"http://127.0.0.1:{free_port()}" for _ in range(3)] for _ in range(2))
with ExitStack() as members:
    for name, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        flags = [f"--name={name}", "--initial-cluster=" + ",".join(f"{n}={url}" for n, url in enumerate(peers))]
        flags += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        members.enter_context(started("etcd", *flags, f"--data-dir=data/etcd-{name}"))
    with api_server(clients) as api:
        fill(api, "etcd")
        version, before = api.list()
    run(CORACLE, "import", "etcd", ",".join(clients), "--storage", "file:data/imported")

with node("--storage", "file:data/imported") as address, api_server([f"http://{address}"]) as api:
    assert api.list()[1] == before
    assert api.create(["later"]) == [201]
    assert int(api.list()[1]["later"]["resourceVersion"]) > int(version)
