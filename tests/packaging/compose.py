"""Runs the Compose file's commands and health checks without Docker. It needs root, iproute2 and PyYAML:

sudo python3 -B tests/packaging/compose.py target/debug/coracle
"""

import yaml
from _containers import PACKAGING, Container, network, volume

with network() as net:
    services = yaml.safe_load((PACKAGING / "compose/compose.yaml").read_text())["services"]

    def up() -> None:
        for name, service in services.items():
            mounts = {target: volume(source) for source, target in (item.split(":") for item in service["volumes"])}
            env = {key: value for key, value in service["environment"].items() if value is not None}
            net.add(Container([name], ["coracle", *service["command"]], env, mounts)).start()
        checks = {name: service["healthcheck"]["test"][1:] for name, service in services.items()}
        net.until("healthy", lambda: all(net.containers[name].exec(*check) for name, check in checks.items()))

    up()
    net.containers["node-1"].exec("coracle", "put", "greeting", "hello")
    for service_name in services:
        net.remove(service_name)
    up()
    net.remove("node-1")
    assert net.containers["node-3"].exec("coracle", "get", "greeting").strip() == "hello"
    print("ok  start, recreate all containers, and lose one")
