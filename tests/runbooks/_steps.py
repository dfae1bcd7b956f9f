"""Steps that several tests share."""

from _manual import MANUAL
from _site import Site, until

DATA = "/var/lib/coracle/coracle-data"
MEMBERS = MANUAL["clustering.md#add-and-remove-members"]


def set_up(site: Site) -> None:
    site.production()
    site.path("join-node.sh").write_text(MEMBERS.block(0))


def with_id(site: Site, script: str, host: str) -> str:
    return script.replace("7f3a", site.members()[host]["id"])


def lose_machine(site: Site, host: str) -> None:
    files = "/var/lib/{,private/}coracle /etc/coracle* /etc/systemd /usr/local/*"
    site.run(f"systemctl stop coracle; rm -r {files}", on=host)


def failed_start(site: Site, host: str, code: int) -> str:
    """Starts the service, checks that it exits with `code` and stays down, and returns the error."""
    site.run("systemctl start --no-block coracle", on=host)
    status = "systemctl is-failed coracle; systemctl show --value --property ExecMainStatus coracle"
    assert int(until("the service fails", lambda: site.run(status, on=host))) == code
    return site.log(host).rpartition("\nerror: ")[2]
