"""The manual's machines, as Linux namespaces on a private network. The scripts in `bin` stand in for SSH and systemd."""

import json
import os
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from _manual import MANUAL, ROOT

NODES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
ADDRESSES = {host: host for host in [*NODES, "10.0.0.4", "10.0.0.5"]} | {"backup": "10.0.0.99", "desk": "10.0.0.100"}
PATH = "/opt:/usr/local/bin:/usr/bin:/usr/sbin"
TIMEOUT = 90
BOOT = """
mkdir -p usr opt proc dev tmp root local run/{site,service} etc/{alternatives,cron.daily} var/{lib/private,backups}
for name in bin sbin lib lib64; do ln -s usr/$name $name; done
ln -s /proc/self/fd dev/fd; ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr
for name in null zero urandom; do touch dev/$name; mount --bind /dev/$name dev/$name; done
for name in usr etc/alternatives run/site; do mount --bind -o ro /$name $name; done
touch coracle; mount --bind -o ro "$binary" coracle
mount --bind -o ro "$tools" opt; mount --bind local usr/local; mount -t proc proc proc
echo "host-${address##*.}" > /proc/sys/kernel/hostname
ip link add eth0 type veth peer name "veth$$" netns 1
nsenter --target 1 --net ip link set "veth$$" master bridge0 up
ip link set lo up; ip link set eth0 up; ip address add "$address/24" dev eth0
exec chroot . sh -c 'cd /root; echo up; exec sleep infinity'
"""
# The machines' disks are on tmpfs, which the manual's are not, so the packaged command accepts that.
PACKAGE = """
mkdir -p /run/site /run/package/bin; cd /run/package
printf '#!/bin/bash\\nCORACLE_ALLOW_WEAKER_DURABILITY=true exec -a coracle /coracle "$@"\\n' > bin/coracle; chmod +x bin/coracle
cp "$0/packaging/systemd/coracle.service" .; tar --create --file ../site/coracle.deb .
"""
# Keeps exported variables and functions from one script to the next, as in an operator's terminal.
SESSION = "[ ! -e ~/.session ] || . ~/.session; trap '{ export -p; declare -f; } > ~/.session' EXIT\n"


def until(condition: str, attempt: Callable[[], Any]) -> Any:
    """Retries until `attempt` returns a true value instead of failing an assertion."""
    deadline, result = time.monotonic() + TIMEOUT, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except AssertionError as error:
            result = error
        time.sleep(0.1)
    raise TimeoutError(f"{condition}: {result}")


class Site:
    """Five machines for nodes, one for backups, and the operator's workstation `desk`. All use a strict umask."""

    def __init__(self, binary: Path) -> None:
        assert os.getpid() == 1, "run.py starts each test in its own namespaces"
        os.umask(0o022)
        os.environ["PATH"] += ":/usr/sbin"
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        subprocess.run(["ip", "link", "add", "bridge0", "up", "type", "bridge"], check=True)
        subprocess.run(["sh", "-ec", PACKAGE, ROOT], check=True)
        self.binary, self.writes = binary, 0
        self.processes = {host: self.boot(host) for host in ADDRESSES}
        self.run("cp /run/site/coracle.deb .")
        self.install("desk")

    def boot(self, host: str) -> subprocess.Popen[bytes]:
        root = Path("/run/hosts", host)
        root.mkdir(parents=True)
        env = {"binary": str(self.binary), "tools": str(ROOT / "tests/runbooks/bin"), "address": ADDRESSES[host]}
        command = ["unshare", "--net", "--uts", "--mount", "bash", "-ec", BOOT]
        process = subprocess.Popen(command, cwd=root, env=os.environ | env, stdout=subprocess.PIPE)
        assert process.stdout and process.stdout.readline() == b"up\n", f"{host} did not start"
        Path("/run/site", host).write_text(str(process.pid))
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        manager.bind(str(root / "run/service/notify"))
        (root / "run/service/notify").chmod(0o666)

        def record_readiness() -> None:
            while True:
                if manager.recv(1024) == b"READY=1":
                    (root / "run/service/ready").touch()

        threading.Thread(target=record_readiness, daemon=True).start()
        return process

    def shell(self, script: str, on: str) -> list[str]:
        enter = ["nsenter", f"--target={self.processes[on].pid}", "--net", "--uts", "--mount", "--root", "--wd"]
        bash = ["bash", "--norc", "-eo", "pipefail", "-c", f"umask 077\n{script}"]
        return [*enter, "env", "-i", f"PATH={PATH}", "HOME=/root", *bash]

    def run(self, script: str, on: str = "desk", stdin: str = "", code: int = 0) -> str:
        """Runs a script as root, up to its first failure. Returns standard output, and the errors too if `code` is set."""
        print(f"{on}$ {script.strip()}")
        command = self.shell(SESSION + script, on)
        # Unlike pipes, files do not make this wait for background processes.
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            done = subprocess.run(command, input=stdin.encode(), stdout=out, stderr=err, timeout=TIMEOUT, check=False)
            output, errors = (os.pread(file.fileno(), 1 << 24, 0).decode(errors="replace") for file in (out, err))
        assert done.returncode == code, f"exit code {done.returncode}, expected {code}:\n{script}\n{output}{errors}"
        return output + errors if code else output

    def spawn(self, command: str, on: str) -> subprocess.Popen[bytes]:
        """Starts one long-running command, such as `coracle serve`, with its output in the host's log."""
        with self.path("/run/service/log", on).open("a") as log:
            return subprocess.Popen(self.shell(f"exec {command}", on), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def path(self, name: str, on: str = "desk") -> Path:
        return Path(f"/proc/{self.processes[on].pid}/root{Path('/root', name)}")

    def log(self, host: str) -> str:
        log = self.path("/run/service/log", host)
        return log.read_text() if log.exists() else ""

    def install(self, *hosts: str) -> None:
        for host in hosts:
            self.run("apt-get install --yes /run/site/coracle.deb", on=host)

    def production(self) -> None:
        """Follows the production guide up to a cluster with TLS and users."""
        self.run(MANUAL["production.md#1-create-the-certificates"].block())
        start, users = MANUAL["production.md#2-start-the-nodes"], MANUAL["production.md#3-add-users"]
        self.path("coracle.toml").write_text(start.block(0))
        self.path("install-node.sh").write_text(start.block(1))
        self.run(start.block(2))
        until("the nodes are ready", lambda: all(self.path("/run/service/ready", host).exists() for host in NODES))
        local = "coracle get a --endpoints 10.0.0.1:9590 --tls-ca /etc/coracle/ca.pem"
        assert "certificate required" in self.run(local, on=NODES[0], code=77), "the cluster is open before step 3"
        self.run(users.block())
        self.check()

    def members(self) -> dict[str, Any]:
        """Returns the members by host."""
        members = json.loads(self.run("coracle members --json"))["members"]
        return {member["addresses"][0].split("/")[2]: member for member in members if member["addresses"]}

    def check(self, hosts: list[str] = NODES) -> None:
        """Checks that exactly these hosts are connected voters, and that each has the writes of all earlier checks."""

        def is_settled() -> bool:
            members = self.members()
            assert sorted(members) == sorted(hosts), members
            return all(member["role"] == "voter" and member["connected"] for member in members.values())

        until(f"the voters are {hosts}", is_settled)
        self.writes += 1
        self.run(f"coracle put check/{self.writes} written --timeout 60s")
        for host in hosts:
            count = self.run(f"coracle count --prefix check/ --endpoints {host}:9590 --no-member-refresh --timeout 60s")
            assert int(count) == self.writes, f"{host} has {count.strip()} of {self.writes} keys"
