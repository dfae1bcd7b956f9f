"""Installation, bootstrap and discovery. The examples without TLS run on fresh machines."""

from _manual import MANUAL
from _site import NODES, Site, until

CHART = "needs Kubernetes; tests/packaging/chart.py runs the same steps"
NOT_RUN = {
    "install.md#build-from-source": "needs a release build",
    "install.md#run-in-a-container": "needs Docker; tests/packaging/compose.py runs the Compose file's commands",
    "kubernetes.md#install-the-chart": CHART,
    "kubernetes.md#scale-and-replace-pods": CHART,
    "kubernetes.md#upgrade": "needs the StatefulSet controller",
    "kubernetes.md#recover-from-quorum-loss": CHART,
    "kubernetes.md#restore-a-backup": CHART,
}


def serve(site: Site, section: str, hosts: list[str]) -> None:
    site.run(MANUAL["clustering.md#clustering"].block())
    for host in hosts:
        site.install(host)
        first, rest = MANUAL[section].block().split("\n", 1)
        site.spawn(f"{first.replace(NODES[0], host)}\n{rest}", on=host)


def test_bootstrap_without_a_missing_peer(site: Site) -> None:
    serve(site, "clustering.md#bootstrap-a-cluster", NODES[:2])
    until("both nodes wait", lambda: all("waiting for all peers" in site.log(host) for host in NODES[:2]))
    site.run("export CORACLE_ENDPOINTS=10.0.0.1:9590,10.0.0.2:9590")
    site.run(MANUAL["clustering.md#bootstrap-without-a-missing-peer"].block())
    site.check(NODES[:2])


def test_bootstrap_alone(site: Site) -> None:
    host = NODES[0]
    site.run(MANUAL["clustering.md#clustering"].block())
    site.install(host)
    without_peers = MANUAL["clustering.md#bootstrap-a-cluster"].block().split("\\")[0]
    site.spawn(without_peers, on=host)
    until("the node waits", lambda: "bootstrap --alone" in site.log(host))
    site.run(MANUAL["clustering.md#start-with-a-single-node"].block())
    site.run(f"export CORACLE_ENDPOINTS={host}:9590")
    site.check([host])


def test_discovery(site: Site) -> None:
    bootstrap = "clustering.md#discovery"
    serve(site, bootstrap, NODES)
    site.check()
    serve(site, "clustering.md#join-through-discovery", ["10.0.0.4"])
    site.check([*NODES, "10.0.0.4"])
    # The moment at which a node must fail for this command to apply is too short to hit from here.
    site.run(MANUAL["clustering.md#replace-a-node-during-bootstrap"].block(), code=77)


def test_single_node(site: Site) -> None:
    host = NODES[0]
    site.install(host)
    generate, start = MANUAL["install.md#configuration-file"].block().splitlines()
    site.run(f"umask 022; {generate}", on=host)
    site.run("""echo 'addresses = ["/ip4/127.0.0.1/tcp/9490"]' >> /etc/coracle.toml""", on=host)
    for command, probe in [
        (start, "coracle health"),
        (MANUAL["monitoring.md#monitoring"].block().replace("…", ""), f"curl --fail {host}:9790/health/ready"),
    ]:
        node = site.spawn(command, on=host)
        until("the node serves", lambda probe=probe: site.run(probe, on=host))
        node.terminate()
        assert node.wait() == 0

    systemd = MANUAL["install.md#run-under-systemd"]
    site.run(systemd.block(), on=host)
    until("the service is ready", site.path("/run/service/ready", host).exists)
    site.run("""echo 'log-level = "debug"' >> /etc/coracle.toml""", on=host)
    site.run(systemd.inline("systemctl reload"), on=host)
    until("the reload", lambda: "changed the log level" in site.run(systemd.inline("journalctl"), on=host))
