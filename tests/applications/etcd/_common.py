"""Server addresses and helpers. xtask/src/compat/mod.rs describes the environment variables."""

import base64
import json
import os
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

URLS = [f"http://127.0.0.1:{port}" for port in os.environ["ETCD_PORTS"].split(",")]
CORACLE = os.environ["CORACLE"]
# Requests to loopback must not go to a proxy from the environment.
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def require(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"not on PATH: {', '.join(missing)}")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def until(condition: str, attempt: Callable[[], Any], seconds: int = 120) -> Any:
    """Retries until the result is true, also after network errors and failed programs."""
    deadline, result = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except (OSError, subprocess.CalledProcessError) as error:
            result = error
        time.sleep(0.05)
    raise TimeoutError(f"{condition}: {result}")


def run(*command: str, text: str = "") -> str:
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


@contextmanager
def started(*command: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Runs a server, whose output goes to a log file unless the options redirect it."""
    with Path(f"{Path(command[0]).name}.log").open("a") as log:
        options = {"stdin": subprocess.PIPE, "stdout": log, "stderr": log, **options}
        with subprocess.Popen(command, text=True, **options) as process:
            try:
                yield process
            finally:
                process.kill()


@contextmanager
def node(*options: str, peer: str = "") -> Iterator[str]:
    """Runs a one-node cluster with the etcd API. Yields its client address."""
    api = f"127.0.0.1:{free_port()}"
    address = f"/ip4/127.0.0.1/tcp/{free_port()}{peer}"
    with started(CORACLE, "serve", address, "--api", api, "--etcd", "--exit-with-stdin", *options):
        yield api


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def post(path: str, url: str = URLS[0], **request: Any) -> Any:
    """Starts a call through the JSON gateway."""
    return DIRECT.open(f"{url}/v3/{path}", json.dumps(request).encode(), timeout=30)


def call(path: str, url: str = URLS[0], **request: Any) -> Any:
    with post(path, url, **request) as response:
        return json.load(response)
