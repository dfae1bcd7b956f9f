"""Routine work on the production cluster."""

import json

from _manual import MANUAL
from _site import NODES, Site, until
from _steps import with_id

NOT_RUN = {
    "upgrading.md#reversible-upgrades": "needs the previous release; the format_hold tests run these steps with it",
}


def test_routine_work(site: Site) -> None:
    site.production()
    site.run(MANUAL["production.md#5-set-up-alerts"].block())
    scrape = 'curl --fail --cacert certs/ca.pem --oauth2-bearer "$(cat prometheus.token)" https://10.0.0.1:9790/metrics'
    assert "coracle_is_leader" in site.run(scrape)
    for host in NODES:
        site.run(MANUAL["upgrading.md#rolling-upgrade"].block().replace(NODES[0], host))
        site.check()

    until("the first node leads", lambda: site.run(with_id(site, "coracle transfer 7f3a", NODES[0])))
    site.run(with_id(site, MANUAL["maintenance.md#restart-a-node"].block(), NODES[0]))
    others = [site.members()[host]["id"] for host in NODES[1:]]
    until("another node leads", lambda: json.loads(site.run("coracle members --json"))["leader"] in others)

    assert "GiB" in site.run(MANUAL["disk-space.md#quota"].block())
    site.run(MANUAL["disk-space.md#defragment"].inline("coracle defrag"))
    # A comparison is inconclusive if a busy replica reports too late.
    verify = MANUAL["maintenance.md#verify-replica-consistency"].inline("coracle verify")
    until("all replicas agree", lambda: site.run(verify))
    disagreement = MANUAL["maintenance.md#resolve-a-disagreement"]
    (keys,) = {site.run(disagreement.inline("coracle scan").replace("NODE", f"{host}:9590")) for host in NODES}
    assert "check/1" in keys
    until("all replicas still agree", lambda: site.run(disagreement.inline("coracle verify")))
    repair = MANUAL["upgrading.md#check-and-repair-redis-collections"].inline("coracle verify --repair")
    assert json.loads(until("the repair ends", lambda: site.run(f"{repair} --json")))["collections"]["damaged"] == []
    for command in ["status", "members", "top", "log-level"]:
        site.run(MANUAL["troubleshooting.md#troubleshooting"].inline(f"coracle {command}"))
    site.check()


def test_full_disk(site: Site) -> None:
    volume = "/var/lib/private"
    for host in NODES:
        site.run(f"mount -t tmpfs -o size=128m tmpfs {volume}", on=host)
    site.production()
    site.run("coracle put junk/1 value")
    for host in NODES:
        site.run(f"fallocate -l $(($(df --output=avail {volume} | tail -1) - 16384))K {volume}/other", on=host)
    until("writes are rejected", lambda: site.run("coracle put junk/2 value", code=77))
    section = MANUAL["disk-space.md#full-disk"]
    site.run(section.inline("coracle clear").replace("PREFIX", "junk/"))
    site.run(section.inline("coracle defrag"))
    assert int(site.run("coracle count --prefix junk/")) == 0
    for host in NODES:
        site.run(f"rm {volume}/other", on=host)
    until("writes resume", lambda: site.run("coracle incr resumed"))
    site.check()
