# shellcheck shell=sh disable=SC2154
# Adds the pods that cannot join by themselves: those that were removed, and empty ones beside older nodes.
# The Deployment defines $name, $replicas and $tls.
trap 'exit 0' TERM
pods=$(seq 0 $((replicas - 1)))
host() { echo "$name-$1.$name-nodes"; }
peer() { echo "/dns/$(host "$1")/tcp/9490$tls"; }
member() { echo "$members" | tr '{' '\n' | grep -F "\"$(peer "$1")\""; }
is_empty() { coracle status --json --timeout 3s --endpoints "$(host "$1"):9590" 2>&1 | grep -q 'for .coracle join'; }

# The pods that have been voters since this script started. If one is removed later, a scale-down is deleting it.
seen=
is_seen() { case $seen in *"<$1>"*) ;; *) false ;; esac; }
mark() { is_seen "$1" || seen="$seen<$1>"; }

add() {
  former=$(member "$1" | sed -n 's/.*"id":"\([0-9a-f]*\)".*/\1/p')
  answer=$(coracle join "$(peer "$1")" --timeout 10s 2>&1)
  code=$?
  echo "$name-$1: $answer"
  if [ $code -eq 0 ]; then
    mark "$1"
  elif [ $code -eq 77 ] && [ -n "$former" ] && echo "$answer" | grep -qF "$former" && is_empty "$1"; then
    echo "$name-$1: removing member $former, whose volume was lost"
    coracle leave "$former"
  fi
}

while :; do
  if members=$(coracle members --json); then
    for n in $pods; do
      if member "$n" | grep -q '"role":"voter"'; then mark "$n"; fi
    done
    for n in $pods; do
      if ! member "$n" | grep -q '"connected":true' && is_empty "$n"; then seen=$(echo "$seen" | sed "s/<$n>//"); fi
      # This includes a pod whose volume was kept after a scale-down, because a removed node does not ask to rejoin.
      is_seen "$n" || add "$n"
    done
  fi
  sleep 3 & wait $!
done
