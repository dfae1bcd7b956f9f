"""redis-py's lock protects a read-modify-write cycle against clients on the other nodes."""

from concurrent.futures import ThreadPoolExecutor

from _common import URLS
from redis import Redis


def deposit(url: str) -> None:
    client = Redis.from_url(url)
    for _ in range(10):
        with client.lock("account:lock", timeout=60, sleep=0.01, blocking_timeout=60) as lock:
            balance = int(client.get("account") or 0)
            lock.extend(1)
            client.set("account", balance + 1)


with ThreadPoolExecutor() as pool:
    list(pool.map(deposit, URLS))
assert Redis.from_url(URLS[0]).get("account") == b"30"
