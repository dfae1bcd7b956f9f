# shellcheck shell=sh disable=SC2154
# Removes the members whose pods the upgrade will delete. The Job defines $name and $replicas.
set -eu
if ! members=$(coracle members --json); then
  # An upgrade that deletes no pod must work while the cluster is down, because it may be the fix.
  getent hosts "$name-$replicas.$name-nodes" >/dev/null || exit 0
  echo "cannot scale down to $replicas replicas: the cluster's members are unavailable" >&2
  exit 1
fi
echo "$members" | tr '{' '\n' |
  sed -n "s|.*\"/dns/$name-\([0-9]*\)\.$name-nodes/.*\"id\":\"\([0-9a-f]*\)\".*|\1 \2|p" | sort -rn |
  while read -r number id; do
    if [ "$number" -ge "$replicas" ]; then coracle leave "$id"; fi
  done
