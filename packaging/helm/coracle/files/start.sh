# shellcheck shell=sh disable=SC2154,SC3028
# Starts a pod's node. The StatefulSet defines $name, $namespace and $tls, which is the peer address suffix.
trap 'exit 143' TERM
data=$PWD/coracle-data
number=${HOSTNAME##*-}
replicas=${REPLICAS:-3}
host() { echo "$name-$1.$name-nodes"; }
peer() { echo "/dns/$(host "$1")/tcp/9490$tls"; }
self=$(peer "$number")

peers='' endpoints=''
for n in $(seq 0 $((replicas - 1))); do
  peers="${peers:+$peers,}$(peer "$n")"
  endpoints="${endpoints:+$endpoints,}$(host "$n"):9590"
done
# The shell defers the trap during a foreground command, and `leave` takes a minute to fail without a quorum.
cluster() { coracle "$@" --endpoints "$endpoints" & wait $!; }

# Bootstrapping needs every replica to be empty, so a pod that overlooks a cluster here cannot create a second one.
# Exit code 77 means that a cluster exists, but rejected the credentials.
way=--peers
if cluster status --timeout 3s >/dev/null 2>&1 || [ $? -eq 77 ] || [ "$number" -ge "$replicas" ]; then
  way=--join
fi

if grep -qs '^cluster = [0-9a-f]' "$data/identity"; then
  # Kubernetes keeps the volume after a scale-down, and a removed node does not ask to rejoin.
  # For a node that is still a voter, this changes nothing.
  (until cluster join "$self" >&2; do sleep 5; done) &
elif [ "$way" = --join ]; then
  # Another member at this address has lost its volume, and must leave before this node can join.
  own=$(sed -n 's/^node = //p' "$data/identity" 2>/dev/null)
  former=$(cluster members --json | tr '{' '\n' | grep -F "\"$self\"" | sed -n 's/.*"id":"\([0-9a-f]*\)".*/\1/p')
  if [ -n "$former" ] && [ "$former" != "$own" ]; then
    echo "removing member $former, whose volume was lost" >&2
    cluster leave "$former" >&2
  fi
fi

set -- --bind 0.0.0.0:9490 --api 0.0.0.0:9590 --advertise-api "$(host "$number").$namespace.svc:9590"
if [ -n "$CORACLE_REDIS" ]; then set -- "$@" --advertise-redis "$(host "$number").$namespace.svc:9690"; fi
if [ -n "$tls" ]; then set -- "$@" --api-tls; else set -- "$@" --insecure; fi
exec coracle serve "$self" "$way" "$peers" --http 0.0.0.0:9790 --storage "file:$data" "$@"
