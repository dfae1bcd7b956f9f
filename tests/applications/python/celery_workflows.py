"""Celery's chains, chords, retries and remote control, with the broker in database 1 and the results in database 2."""

from _common import URLS, until, worker
from celery import Celery, Task, chord

app = Celery("celery_workflows", broker=f"{URLS[0]}/1", backend=f"{URLS[2]}/2")


@app.task(name="length")
def length(text: str) -> int:
    return len(text)


@app.task(name="longest")
def longest(lengths: list[int]) -> int:
    return max(lengths)


@app.task(name="stubborn", bind=True)
def stubborn(task: Task, value: int) -> int:
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)
    return -value


if __name__ == "__main__":
    with worker("celery", "--app=celery_workflows", f"--broker={URLS[1]}/1", "worker", "--pool=solo"):
        assert (length.s("coracle") | stubborn.s())().get(timeout=60) == -7
        assert chord(length.s(word) for word in ["oar", "paddle", "keel"])(longest.s()).get(timeout=60) == 6
        until("the worker answers", lambda: app.control.ping(limit=1))
