"""Server addresses and helpers. xtask/src/compat/mod.rs describes the environment variables."""

import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redis


def addresses(variable: str) -> list[tuple[str, int]]:
    return [("127.0.0.1", int(port)) for port in os.environ[variable].split(",")]


URLS = [f"redis://{host}:{port}" for host, port in addresses("REDIS_PORTS")]


@contextmanager
def worker(module: str, *arguments: str) -> Iterator[None]:
    """Runs a Python module in another process."""
    with subprocess.Popen([sys.executable, "-m", module, *arguments]) as process:
        try:
            yield
        finally:
            process.kill()


def until(condition: str, is_true: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < deadline, f"timed out: {condition}"
        time.sleep(0.02)


def write_through_failover(client: Any) -> None:
    """Adds numbers to a set while a node is killed, and checks that writes resume and that none is lost."""
    acknowledged: list[int] = []
    numbers = iter(range(sys.maxsize))

    def write() -> int:
        number = next(numbers)
        try:
            client.sadd("numbers", number)
            acknowledged.append(number)
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            print(error, file=sys.stderr)
        return len(acknowledged)

    until("the first writes", lambda: write() >= 10)
    print("underway", flush=True)
    until("a node is killed", lambda: write() and select.select([sys.stdin], [], [], 0)[0])
    goal = len(acknowledged) + 20
    until("writes after the failover", lambda: write() >= goal)
    lost = set(acknowledged) - {int(member) for member in client.smembers("numbers")}
    assert not lost, lost
