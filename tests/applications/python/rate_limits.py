"""Each strategy of the package `limits` admits exactly its limit when concurrent requests arrive on all nodes."""

from concurrent.futures import ThreadPoolExecutor

from _common import URLS
from limits import RateLimitItemPerDay
from limits.storage import RedisStorage
from limits.strategies import STRATEGIES

LIMIT = RateLimitItemPerDay(25)

for name, strategy in STRATEGIES.items():
    limiters = [strategy(RedisStorage(url)) for url in URLS]
    with ThreadPoolExecutor(9) as pool:
        hits = [pool.submit(limiter.hit, LIMIT, name) for limiter in limiters * 30]
    assert sum(hit.result() for hit in hits) == 25, name
    limiters[0].clear(LIMIT, name)
    assert limiters[1].hit(LIMIT, name), name
