"""RQ's dependencies, retries, results and registries, with the worker on another node."""

from _common import URLS, until, worker
from redis import Redis
from rq import Queue, Retry, Worker

queue = Queue("reports", connection=Redis.from_url(URLS[0]))
first = queue.enqueue("math.factorial", 5)
second = queue.enqueue("math.gcd", 12, 18, depends_on=first)
failing = queue.enqueue("math.sqrt", -1, retry=Retry(max=2))
assert queue.deferred_job_registry.get_job_ids() == [second.id]

# This worker class does not fork, so no process outlives it.
with worker("rq.cli", "worker", "--worker-class=rq.SimpleWorker", f"--url={URLS[1]}", "reports"):
    until("the jobs end", lambda: second.is_finished and failing.is_failed)
    assert [first.return_value(), second.return_value()] == [120, 6]
    assert "ValueError" in failing.latest_result().exc_string
    assert queue.failed_job_registry.get_job_ids() == [failing.id]
    assert Worker.count(queue=queue) == 1
