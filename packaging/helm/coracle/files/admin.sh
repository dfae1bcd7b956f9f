# shellcheck shell=sh disable=SC2154
# Adds the pods that cannot join by themselves: those that were removed, and empty ones beside older nodes.
# Also creates a single-pod cluster, once. The Deployment defines $name, $namespace, $replicas and $tls.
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

# Reads or changes the ConfigMap that records whether a single pod has had a cluster.
record() {
  account=/var/run/secrets/kubernetes.io/serviceaccount
  curl --silent --show-error --fail --max-time 10 --cacert $account/ca.crt \
    --header "Authorization: Bearer $(cat $account/token)" "$@" \
    "https://kubernetes.default.svc/api/v1/namespaces/$namespace/configmaps/$name-bootstrap"
}

# An empty pod that has had a cluster has lost its volume, and needs an operator.
bootstrap_once() {
  recorded=$(record) || return
  case $recorded in *'"bootstrapped"'*) return ;; esac
  if coracle members --timeout 3s >/dev/null 2>&1 || coracle bootstrap --alone --timeout 3s; then
    record --request PATCH --header 'Content-Type: application/merge-patch+json' \
      --data '{"data":{"bootstrapped":"true"}}' >/dev/null
  fi
}

while :; do
  if [ "$replicas" -eq 1 ]; then bootstrap_once; fi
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
