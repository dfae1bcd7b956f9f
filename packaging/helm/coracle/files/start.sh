# shellcheck shell=sh disable=SC2154,SC3028
# Starts a pod's node. The StatefulSet defines $name, $namespace, $MEMORY_REQUEST, $POD_IPS and $tls, which is the
# peer address suffix.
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

replace=''
if [ "$replicas" -ge 2 ] && coracle serve --help | grep -q -e --replace-wiped; then replace=--replace-wiped; fi

# Exit code 77 means that a cluster exists, but rejected the credentials.
cluster_responds() { coracle status --timeout 3s --endpoints "$endpoints" >/dev/null 2>&1 || [ $? -eq 77 ]; }
has_joined() { grep -qs '^cluster = [0-9a-f]' "$data/identity"; }
others_are_empty() {
  for n in $(seq 1 $((replicas - 1))); do
    coracle bootstrap --timeout 3s --endpoints "$(host "$n"):9590" >/dev/null || return
  done
}

# `user recover` works whether or not an earlier attempt has added users. The second one revokes the first one's token.
add_users() (
  CORACLE_ENDPOINTS="$(host 0):9590"
  export CORACLE_ENDPOINTS
  token=$(mktemp -u)
  trap 'rm -f "$token"' EXIT
  add() { coracle --credentials "$token" user add "$@" || coracle --credentials "$token" user change "$@"; }
  coracle user recover admin --dir "$data" --certificate --output "$token" &&
    add backup --role backup --certificate &&
    add prometheus --role read:prometheus/ --certificate &&
    coracle user recover admin --dir "$data" --certificate
)

# Only a new cluster gets users, because they would lock out an existing cluster's applications. Helm cannot tell the
# two apart under Argo CD, but the first pod can: no cluster forms before its node starts. The marker is in the data
# directory, so that a restore does not inherit it.
marker=$data/needs-users
if [ -n "$tls" ] && [ "$number" -eq 0 ]; then
  until has_joined || [ -e "$marker" ] || cluster_responds; do
    if others_are_empty; then (umask 077 && mkdir -p "$data" && touch "$marker") || exit; else sleep 1; fi
  done
  if [ -e "$marker" ]; then
    { until has_joined && add_users; do sleep 1; done; rm "$marker"; } &
  fi
fi

# Bootstrapping needs every replica to be empty, so a pod that overlooks a cluster here cannot create a second one.
set -- --peers "$peers" ${replace:+"$replace"}
if cluster_responds || [ "$number" -ge "$replicas" ]; then
  set -- --join "$peers" ${replace:+"$replace"}
  # An empty node tries once to join or to replace its former self, which an older leader refuses. Otherwise it waits
  # for the admin pod, which removes any former member at this address.
  if ! has_joined; then
    if [ -z "$replace" ] || [ -e "$data/identity" ] || [ "$number" -ge "$replicas" ]; then set -- --standby; fi
  fi
fi

# By default, the node sizes both from the limit or the machine, which can be far above the request.
if [ "$MEMORY_REQUEST" -ge $((64 << 20)) ]; then
  export CORACLE_MEMORY_BUDGET="${CORACLE_MEMORY_BUDGET:-$((MEMORY_REQUEST / 8))}"
  export CORACLE_CLIENT_MEMORY="${CORACLE_CLIENT_MEMORY:-$((MEMORY_REQUEST < 8 << 30 ? MEMORY_REQUEST / 4 : 2 << 30))}"
fi

# The IPv6 wildcard address also accepts IPv4, but cannot be bound where IPv6 is disabled.
case $POD_IPS in *:*) any='[::]' ;; *) any=0.0.0.0 ;; esac
export CORACLE_BIND="${CORACLE_BIND:-$any:9490}" CORACLE_API="${CORACLE_API:-$any:9590}" CORACLE_HTTP="${CORACLE_HTTP:-$any:9790}"
if [ "$CORACLE_REDIS" = 0.0.0.0:9690 ]; then export CORACLE_REDIS="$any:9690"; fi
if [ "$CORACLE_REDIS_SENTINEL" = 0.0.0.0:9890 ]; then export CORACLE_REDIS_SENTINEL="$any:9890"; fi

set -- "$@" --advertise-api "$(host "$number").$namespace.svc:9590"
if [ -n "$CORACLE_REDIS" ]; then set -- "$@" --advertise-redis "$(host "$number").$namespace.svc:9690"; fi
if [ -n "$tls" ]; then set -- "$@" --api-tls; else set -- "$@" --insecure; fi
exec coracle serve "$self" --storage "file:$data" "$@"
