"""CoreDNS answers queries from the keys that its etcd plugin reads."""

import socket
from pathlib import Path

from _common import URLS, call, encode, free_port, require, started, until

PORT = free_port()


def resolves_to(address: str) -> bool:
    # A header with one question, then the name, type A and class IN.
    query = bytes([0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0]) + b"\3web\7coracle\4test\0" + bytes([0, 1, 0, 1])
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.sendto(query, ("127.0.0.1", PORT))
        return client.recv(512).endswith(socket.inet_aton(address))


require("coredns")
plugin = f"etcd {{\n path /skydns\n endpoint {' '.join(URLS)}\n}}"
Path("Corefile").write_text(f"coracle.test:{PORT} {{\n bind 127.0.0.1\n {plugin}\n}}\n")
with started("coredns"):
    for host in "192.0.2.1", "192.0.2.2":
        record = {"key": encode("/skydns/test/coracle/web"), "value": encode(f'{{"host": "{host}"}}')}
        until("the record is written", lambda record=record: call("kv/put", **record))
        until(f"the name resolves to {host}", lambda host=host: resolves_to(host))
