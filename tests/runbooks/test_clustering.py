"""Membership changes on the production cluster."""

from pathlib import Path

from _manual import MANUAL
from _site import NODES, Site, until
from _steps import DATA, MEMBERS, failed_start, lose_machine, set_up, with_id

REPLACE = MANUAL["clustering.md#replace-a-node"]


def test_add_remove_and_move(site: Site) -> None:
    set_up(site)
    new = "10.0.0.4"
    site.run(MEMBERS.block(1))
    site.check([*NODES, new])
    site.run(with_id(site, MEMBERS.block(2), new))
    site.check()

    site.run(f"rm -r {DATA}; sed -i 's/^join.*/standby = true/' /etc/coracle.toml", on=new)
    site.run("systemctl start --no-block coracle", on=new)
    until("the standby node joins", lambda: site.run(MEMBERS.inline("coracle join")))
    site.check([*NODES, new])

    before = site.members()["10.0.0.3"]["id"]
    site.run("ip address flush eth0; ip address add 10.0.0.13/24 dev eth0", on="10.0.0.3")
    Path("/run/site/10.0.0.3").rename("/run/site/10.0.0.13")
    site.run(MANUAL["clustering.md#change-a-nodes-address"].block())
    site.check([*NODES[:2], "10.0.0.13", new])
    assert site.members()["10.0.0.13"]["id"] == before


def test_replace_a_founder(site: Site) -> None:
    set_up(site)
    # An operator who only follows the errors must arrive at a working node.
    host = "10.0.0.2"
    leave = with_id(site, "coracle leave 7f3a", host)
    site.run(f"systemctl stop coracle; rm -r {DATA}", on=host)
    assert leave in failed_start(site, host, 77)
    site.run(leave)
    site.check(["10.0.0.1", "10.0.0.3"])
    error = failed_start(site, host, 77)
    assert "--join instead of --peers" in error and "coracle leave" not in error, error
    site.run("sed -i s/^peers/join/ /etc/coracle.toml; systemctl restart coracle", on=host)
    site.check()

    lose_machine(site, "10.0.0.3")
    site.run(with_id(site, REPLACE.block(), "10.0.0.3"))
    site.check()


def test_node_that_lost_acknowledged_writes_stays_down(site: Site) -> None:
    set_up(site)
    host = "10.0.0.3"
    site.run(f"systemctl stop coracle; cp -a {DATA} snapshot", on=host)
    # Only the leader that received the acknowledgements detects the loss, so a busy machine must not cause an election.
    for node in reversed(NODES):
        site.run("""echo 'election-timeout = "4s..5s"' >> /etc/coracle.toml; systemctl restart coracle""", on=node)
    until("another node leads", lambda: site.run(with_id(site, "coracle transfer 7f3a", NODES[0])))
    site.check()
    site.check()
    site.run(f"systemctl stop coracle; rm -r {DATA}; mv snapshot {DATA}", on=host)
    error = failed_start(site, host, 77)
    assert "lost acknowledged entries" in error, error
    site.run(with_id(site, REPLACE.block(), host))
    site.check()
