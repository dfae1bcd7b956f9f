"""redis-py's Sentinel client finds a live node by itself."""

import os

from _common import addresses, write_through_failover
from redis import Sentinel

write_through_failover(Sentinel(addresses("SENTINEL_PORTS")).master_for(os.environ["MASTER_NAME"]))
