"""Celery, which knows only Sentinel addresses, finishes its jobs while the leader is killed twenty times.

A worker pops a job, and then records it with another command. It drops the job if its connection breaks between the
two, so each kill may cost one job.
"""

import os
import select
import sys
import time
from pathlib import Path

from _common import addresses, until, worker
from celery import Celery
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError
from redis.sentinel import Sentinel

KILLS = 20
JOBS_PER_KILL = 15
JOURNAL = Path("journal")

app = Celery("celery_sentinel_failover", broker=";".join(f"sentinel://{h}:{p}" for h, p in addresses("SENTINEL_PORTS")))
app.conf.task_acks_late = True
app.conf.broker_transport_options = {"master_name": os.environ["MASTER_NAME"], "visibility_timeout": 5}


@app.task(name="record")
def record(number: int) -> None:
    time.sleep(0.1)
    with JOURNAL.open("a") as journal:
        journal.write(f"{number}\n")


def submit(number: int) -> None:
    def is_acknowledged() -> bool:
        try:
            record.delay(number)
        except OperationalError as error:
            print(error, file=sys.stderr)
            return False
        return True

    until("a job is acknowledged", is_acknowledged)


def runs() -> list[str]:
    return JOURNAL.read_text().split()


def is_drained() -> bool:
    master = Sentinel(addresses("SENTINEL_PORTS")).master_for(os.environ["MASTER_NAME"])
    try:
        # A job that is being handed over is in neither key, so the worker gets time to record it.
        for _ in range(10):
            if master.exists("celery", "unacked"):
                return False
            time.sleep(0.1)
    except RedisError:
        return False
    return True


if __name__ == "__main__":
    JOURNAL.touch()
    with worker("celery", "--app=celery_sentinel_failover", "worker", "--concurrency=2", "--loglevel=info"):
        submit(0)
        until("the first job runs", runs)
        print("underway: leader kills", flush=True)
        jobs, kills = 1, 0
        while kills < KILLS:
            submit(jobs)
            jobs += 1
            if select.select([sys.stdin], [], [], 5 / JOBS_PER_KILL)[0]:
                kills += os.read(sys.stdin.fileno(), 4096).count(b"\n")
        # A worker can need the whole time between two kills to reconnect, and would never catch up.
        print("enough", flush=True)
        try:
            until("no job is queued or running", is_drained)
            assert jobs - len(set(runs())) <= kills, "more jobs are missing than the worker can have dropped"
        finally:
            print(sorted(set(range(jobs)) - set(map(int, runs()))), file=sys.stderr)
            print(f"result: {jobs} acknowledged, {len(set(runs()))} processed, {len(runs()) - len(set(runs()))} repeated")
