"""Patroni with two PostgreSQL servers performs a switchover and a failover."""

import json
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from _common import DIRECT, URLS, free_port, require, run, started, until

# PostgreSQL refuses to run as root.
USER = "nobody" if os.geteuid() == 0 else None
PORTS = {name: (free_port(), free_port()) for name in ("a", "b")}


@contextmanager
def member(folder: Path, name: str) -> Iterator[None]:
    """Runs a Patroni and its PostgreSQL, and kills both at the end."""
    rest, postgres = (f"127.0.0.1:{port}" for port in PORTS[name])
    config = {
        "scope": "test",
        "name": name,
        "etcd3": {"hosts": [url.removeprefix("http://") for url in URLS]},
        "restapi": {"listen": rest, "connect_address": rest},
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}},
        "postgresql": {
            "listen": postgres,
            "connect_address": postgres,
            "data_dir": str(folder / name),
            "pgpass": str(folder / f"{name}.pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            "parameters": {"unix_socket_directories": str(folder)},
        },
    }
    environment = {**os.environ, "HOME": str(folder), "PATRONI_CONFIGURATION": json.dumps(config)}
    try:
        with started("patroni", user=USER, cwd=folder, env=environment):
            yield
    finally:
        with suppress(OSError):
            os.kill(int((folder / name / "postmaster.pid").read_text().split()[0]), signal.SIGQUIT)


def has_role(name: str, role: str) -> None:
    until(f"{name} is the {role}", lambda: DIRECT.open(f"http://127.0.0.1:{PORTS[name][0]}/{role}", timeout=5))


def sql(name: str, statement: str) -> str:
    return run("psql", "-h", "127.0.0.1", "-p", str(PORTS[name][1]), "-U", "postgres", "-Atc", statement).strip()


def replicate(primary: str, replica: str, row: int) -> None:
    has_role(primary, "primary")
    until("a write", lambda: sql(primary, f"create table if not exists t (n int); insert into t values ({row})"))
    until("its replication", lambda: sql(replica, "select max(n) from t") == str(row))
    has_role(replica, "replica")


require("patroni", "postgres", "psql")
with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
    if USER:
        shutil.chown(temporary, USER)
    with member(Path(temporary), "a"):
        has_role("a", "primary")
        with member(Path(temporary), "b"):
            replicate("a", "b", 1)
            request = json.dumps({"leader": "a", "candidate": "b"}).encode()
            until("the switchover", lambda: DIRECT.open(f"http://127.0.0.1:{PORTS['a'][0]}/switchover", request, 60))
            replicate("b", "a", 2)
        has_role("a", "primary")
        assert sql("a", "select count(*) from t") == "2"
