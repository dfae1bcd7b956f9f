"""The rules of etcd's API that Kubernetes, Patroni and locks depend on, through the JSON gateway."""

import json
from typing import Any
from urllib.error import HTTPError

from _common import DIRECT, URLS, call, encode, post, until


def key(name: str) -> dict[str, Any]:
    return {"key": encode(name)}


def below(name: str) -> dict[str, Any]:
    return {"key": encode(f"{name}/"), "range_end": encode(f"{name}0")}


def revision(response: Any) -> int:
    return int(response["header"]["revision"])


def put(name: str, value: str = "v", **more: Any) -> int:
    return revision(call("kv/put", **key(name), value=encode(value), **more))


def error(path: str, **request: Any) -> str:
    try:
        return f"no error: {call(path, **request)}"
    except HTTPError as failure:
        return json.load(failure)["message"].removeprefix("etcdserver: ")


def watch(**create: Any) -> Any:
    responses = (json.loads(line)["result"] for line in post("watch", URLS[1], create_request=create))
    assert next(responses)["created"]
    return responses


def holds(name: str, **compare: Any) -> bool:
    return call("kv/txn", compare=[{**key(name), **compare}]).get("succeeded", False)


def count_covers_the_range_at_the_requested_revision() -> None:
    past = [put(f"count/{number}") for number in range(5)][-1]
    now = put("count/5")
    page = call("kv/range", URLS[2], **below("count"), limit=2, revision=past)
    assert (page["count"], len(page["kvs"]), page["more"], revision(page)) == ("5", 2, True, now), page


def filters_precede_sorting_and_the_limit() -> None:
    revisions = [put(f"sort/{name}") for name in "cab"]
    order = {"sort_target": "CREATE", "sort_order": "DESCEND", "max_create_revision": revisions[1]}
    page = call("kv/range", **below("sort"), limit=1, **order)
    assert (page["kvs"][0]["key"], page["count"]) == (encode("sort/a"), "3"), page


def absent_key_has_zeros_and_no_value() -> None:
    assert holds("absent", target="MOD", mod_revision=0)
    assert holds("absent", target="VERSION", result="LESS", version=1)
    assert not holds("absent", target="VALUE", result="NOT_EQUAL", value=encode("x"))


def nested_compares_see_the_old_state_and_ranges_the_new() -> None:
    nested = {"compare": [{**key("new"), "target": "VERSION", "version": 0}]}
    steps = [{"request_put": key("new")}, {"request_txn": nested}, {"request_range": key("new")}]
    response = call("kv/txn", success=steps)
    _, inner, read = response["responses"]
    assert inner["response_txn"]["succeeded"]
    assert int(read["response_range"]["kvs"][0]["mod_revision"]) == revision(response)
    assert error("kv/txn", success=[steps[0]] * 2) == "duplicate key given in txn request"


def events_of_a_revision_share_a_response_with_previous_values() -> None:
    put("watch/a", "1")
    put("watch/b", "2")
    deleted = revision(call("kv/deleterange", **below("watch")))
    events = next(watch(**below("watch"), start_revision=deleted, prev_kv=True))["events"]
    assert [event["prev_kv"]["value"] for event in events] == [encode("1"), encode("2")], events
    assert events[0]["kv"] == {**key("watch/a"), "mod_revision": str(deleted)}, events


def compaction_keeps_its_own_revision() -> None:
    created = put("compact")
    deleted = revision(call("kv/deleterange", **key("compact")))
    call("kv/compaction", URLS[1], revision=deleted)
    assert next(watch(**key("compact"), start_revision=deleted))["events"][0]["type"] == "DELETE"
    canceled = next(watch(**key("compact"), start_revision=created))
    assert (canceled["canceled"], int(canceled["compact_revision"])) == (True, deleted), canceled
    assert error("kv/range", **key("compact"), revision=created) == "mvcc: required revision has been compacted"
    assert error("kv/range", **key("compact"), revision=1 << 50) == "mvcc: required revision is a future revision"


def leases_have_chosen_ids_and_expire() -> None:
    call("lease/grant", ID=-1, TTL=600)
    assert error("lease/grant", ID=-1, TTL=1) == "lease already exists"
    assert {"ID": "-1"} in call("lease/leases")["leases"]
    changes = watch(**key("leased"), start_revision=put("leased", lease=-1) + 1)
    call("lease/revoke", ID=-1)
    assert next(changes)["events"][0]["type"] == "DELETE"
    brief = call("lease/grant", TTL=1)["ID"]
    until("the lease expires", lambda: call("lease/timetolive", ID=brief).get("TTL") == "-1")
    assert "TTL" not in call("lease/keepalive", ID=brief)["result"]
    assert error("kv/put", **key("leased"), lease=brief) == "requested lease not found"


def serializable_read_follows_a_write_on_the_same_node() -> None:
    for url in URLS * 10:
        written = revision(call("kv/put", url, **key("own")))
        assert int(call("kv/range", url, **key("own"), serializable=True)["kvs"][0]["mod_revision"]) == written


def version_and_members_are_usable() -> None:
    version = json.load(DIRECT.open(f"{URLS[0]}/version"))["etcdserver"]
    assert tuple(map(int, version.split("."))) >= (3, 5, 13)
    members = call("cluster/member/list")["members"]
    assert {url for member in members for url in member["clientURLs"]} == set(URLS), members


until("the API is ready", lambda: all(call("kv/range", url, **key("ready")) for url in URLS))
for rule in (
    count_covers_the_range_at_the_requested_revision,
    filters_precede_sorting_and_the_limit,
    absent_key_has_zeros_and_no_value,
    nested_compares_see_the_old_state_and_ranges_the_new,
    events_of_a_revision_share_a_response_with_previous_values,
    compaction_keeps_its_own_revision,
    leases_have_chosen_ids_and_expire,
    serializable_read_follows_a_write_on_the_same_node,
    version_and_members_are_usable,
):
    rule()
