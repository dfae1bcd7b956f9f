"""Backups and disaster recovery on the production cluster."""

import json

from _manual import MANUAL
from _site import NODES, Site, until
from _steps import DATA, MEMBERS, failed_start, lose_machine, set_up

NOT_RUN = {"recovery.md#a-log-entry-has-no-intact-copy": "has no commands of its own"}
BACKUP = MANUAL["recovery.md#back-up-a-cluster"]
RESTORE = MANUAL["recovery.md#restore-into-a-new-cluster"]
RECOVER = MANUAL["recovery.md#recover-from-quorum-loss"]


def replace_machines(site: Site, hosts: list[str]) -> None:
    for host in hosts:
        lose_machine(site, host)
        site.run(f"sh install-node.sh {host}")


def test_backup_and_restore(site: Site) -> None:
    set_up(site)
    daily = MANUAL["production.md#4-schedule-daily-backups"]
    site.install("backup")
    site.run("ssh backup mkdir /etc/coracle; scp certs/ca.pem backup.token backup:/etc/coracle")
    site.path("/etc/cron.daily/coracle", "backup").write_text(daily.block())
    site.run("chmod +x /etc/cron.daily/coracle; /etc/cron.daily/coracle", on="backup")
    assert "1 key" in site.run(daily.inline("coracle restore").replace("FILE", "/var/backups/*"), on="backup")

    site.run(BACKUP.block(0))
    site.run(BACKUP.block(1))
    assert site.path("monday.backup", "backup").exists()
    site.run(MANUAL["recovery.md#undo-a-delete"].block(1))
    assert site.run("coracle get monday/check/1") == "written"
    site.run(MANUAL["recovery.md#repair-corrupted-data"].block())

    replace_machines(site, NODES)
    site.run(RESTORE.block())
    site.check()
    site.run("coracle get monday/check/1", code=1)
    site.run("env -u CORACLE_CLIENT_TLS_CERT -u CORACLE_CLIENT_TLS_KEY coracle get check/1", code=77)


def test_undo_a_delete(site: Site) -> None:
    site.production()
    undo = MANUAL["recovery.md#undo-a-delete"]
    site.run("coracle put orders/1 boat; coracle put other old")
    site.run(BACKUP.block(0))
    site.run("coracle del orders/1; coracle put other new")
    site.run(undo.block(0))
    assert site.run("coracle get orders/1") == "boat"
    assert site.run("coracle get other") == "new"
    site.run(f"coracle restore monday.backup {undo.inline('--prefix')}")
    assert site.run("coracle get other") == "old"


def test_salvage(site: Site) -> None:
    set_up(site)
    site.run(MANUAL["recovery.md#salvage-damaged-data"].block())
    site.run("mv salvaged.backup monday.backup")
    site.run(RESTORE.block())
    site.check()


def test_restore_on_every_node_is_refused(site: Site) -> None:
    set_up(site)
    site.run(BACKUP.block(0))

    def restore(host: str) -> None:
        site.run(f"systemctl stop coracle; rm -r {DATA}", on=host)
        site.run(f"ssh root@{host} coracle restore - --storage file:{DATA} < monday.backup")

    restore(NODES[0])
    assert "stop its peers" in failed_start(site, NODES[0], 78)
    restore(NODES[1])
    restore(NODES[2])
    site.run("systemctl start coracle", on=NODES[0])
    site.run("sed -i s/^peers/join/ /etc/coracle.toml", on=NODES[2])
    site.run(f"mount --bind {DATA} {DATA}", on=NODES[2])
    for host in NODES[1:]:
        error = failed_start(site, host, 78)
        assert "restore once, then join" in error, error
    # The printed step also works for a mount point.
    site.run(next(line for line in error.splitlines() if "aside.restored" in line), on=NODES[2])
    site.run(f"test -e {DATA}/aside.restored/identity; systemctl start coracle", on=NODES[2])
    site.run(f"systemctl stop coracle; umount {DATA}", on=NODES[2])
    site.run(RESTORE.block())
    site.check()


def test_quorum_loss_on_a_mount_point(site: Site) -> None:
    host, volume = NODES[0], "/var/lib/private/coracle/coracle-data"
    site.run(f"mkdir -p {volume} /volume/lost+found; mount --bind /volume {volume}", on=host)
    set_up(site)
    replace_machines(site, NODES[1:])
    assert "--stale" in site.run("coracle backup survivor.backup --timeout 1s", code=69)
    stale = MANUAL["recovery.md#back-up-without-a-quorum"]
    for token, code in [("web", 77), ("backup", 0)]:
        user = f"env -u CORACLE_CLIENT_TLS_CERT -u CORACLE_CLIENT_TLS_KEY CORACLE_CREDENTIALS={token}.token"
        site.run(f"{user} {stale.block(0)}", code=code)
    for number in range(2):
        site.run(f"rm survivor.backup; {stale.block(number)}")
        assert json.loads(site.run("coracle backup --verify survivor.backup --json"))["keys"] == site.writes

    # A nested mount cannot be moved, which interrupts the command among the old files.
    site.run(f"mount --bind {DATA}/log {DATA}/log", on=host)
    site.run(RECOVER.block(0), stdin="yes\n", code=74)
    assert "was interrupted" in failed_start(site, host, 78)
    site.run(f"umount {DATA}/log", on=host)
    site.run(RECOVER.block(0))
    # This is the state after an interruption among the new files.
    site.run(f"mkdir {DATA}/recovery.new; mv {DATA}/log {DATA}/recovery.new", on=host)
    assert "was interrupted" in failed_start(site, host, 78)
    site.run(RECOVER.block(0))
    site.run(RECOVER.block(2))
    site.check()
    site.run(f"coracle doctor {DATA}/recovery.old; test -d {DATA}/lost+found; rm -r {DATA}/recovery.old", on=host)

    replace_machines(site, NODES[1:])
    site.run(RECOVER.block(0), stdin="yes\n")
    site.run(RECOVER.block(2))
    site.check()


def test_quorum_loss_with_two_survivors(site: Site) -> None:
    set_up(site)
    site.run(MEMBERS.block(1))
    site.check([*NODES, "10.0.0.4"])
    # The second survivor misses a write, so the first one has the longer log.
    site.run("systemctl stop coracle", on=NODES[1])
    site.run("coracle put last write --timeout 60s")
    for host in [*NODES[2:], "10.0.0.4", NODES[0]]:
        site.run("systemctl stop coracle", on=host)
    site.run("systemctl start coracle", on=NODES[1])
    table = site.run(RECOVER.block(1), stdin="yes\n")
    assert any(NODES[1] in line and line.endswith("running") for line in table.splitlines()), table
    site.run(RECOVER.block(2))
    site.check()

    # A node that returns with its old data stays outside the new cluster.
    site.run("systemctl start coracle", on="10.0.0.4")
    until("the old node responds", lambda: site.run("coracle status --endpoints 10.0.0.4:9590"))
    site.check()
    assert site.run("coracle get last") == "write"
