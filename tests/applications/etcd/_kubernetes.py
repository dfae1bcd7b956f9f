"""A Kubernetes API server, and a small client for it."""

import http.client
import json
import secrets
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from _common import free_port, run, started, until

MAPS = "/api/v1/namespaces/default/configmaps"
WRITERS = 16


class Api:
    def __init__(self, port: int, token: str) -> None:
        self.port, self.headers = port, {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.tls = ssl.create_default_context(cafile="cert.pem")

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=120)

    def get(self, path: str, accept: str = "*/*") -> http.client.HTTPResponse:
        connection = self.connect()
        connection.request("GET", path, headers=self.headers | {"Accept": accept})
        return connection.getresponse()

    def create(self, names: list[str], size: int = 2000) -> list[int]:
        """Creates ConfigMaps of this size on several connections. Returns the status codes."""

        def write(share: list[str]) -> list[int]:
            connection, codes = self.connect(), []
            for name in share:
                body = {"metadata": {"name": name, "labels": {"test": "yes"}}, "data": {"text": "x" * size}}
                connection.request("POST", MAPS, json.dumps(body), self.headers)
                with connection.getresponse() as response:
                    response.read()
                    codes.append(response.status)
            return codes

        with ThreadPoolExecutor(WRITERS) as pool:
            return [code for codes in pool.map(write, [names[n::WRITERS] for n in range(WRITERS)]) for code in codes]

    def list(self) -> tuple[str, dict[str, Any]]:
        """Reads the ConfigMaps in pages. Returns the list's version, and each one's metadata by name."""
        found: dict[str, Any] = {}
        token = ""
        while True:
            page = json.load(self.get(f"{MAPS}?labelSelector=test&limit=500&continue={token}"))
            found |= {item["metadata"]["name"]: item["metadata"] for item in page["items"]}
            if not (token := page["metadata"].get("continue")):
                return page["metadata"]["resourceVersion"], found


@cache
def credentials() -> str:
    """Writes the certificate and the token file that all API servers share. Returns the token."""
    token = secrets.token_hex(16)
    Path("tokens.csv").write_text(f"{token},test,test,system:masters\n")
    subject = ["-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-keyout", "key.pem", "-out", "cert.pem")
    return token


@contextmanager
def api_server(urls: list[str], watch_cache: bool = False) -> Iterator[Api]:
    """Runs an API server. Without its watch cache, every list and watch reaches the store."""
    port, token = free_port(), credentials()
    flags = {
        "etcd-servers": ",".join(urls),
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "secure-port": port,
        "endpoint-reconciler-type": "none",
        "tls-cert-file": "cert.pem",
        "tls-private-key-file": "key.pem",
        "token-auth-file": "tokens.csv",
        "service-account-issuer": "test",
        "service-account-key-file": "key.pem",
        "service-account-signing-key-file": "key.pem",
        "service-cluster-ip-range": "192.0.2.0/24",
        "watch-cache": str(watch_cache).lower(),
    }
    with started("kube-apiserver", *(f"--{name}={value}" for name, value in flags.items())):
        api = Api(port, token)
        until("the API server is ready", lambda: api.get("/readyz").status == 200)
        until("the default namespace exists", lambda: api.get("/api/v1/namespaces/default").status == 200)
        yield api
