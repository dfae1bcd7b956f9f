"""redis-py's Cluster client finds a live node by itself."""

from _common import addresses, write_through_failover
from redis.cluster import ClusterNode, RedisCluster

write_through_failover(RedisCluster(startup_nodes=[ClusterNode(*address) for address in addresses("CLUSTER_PORTS")]))
