"""Runs container commands in Linux namespaces, as the image's user and on a read-only root file system."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
USER = 10001
SECRETS = ["node", "admin", "backup", "prometheus"]
MOUNT_POINTS = "usr proc dev opt tmp backups var/lib/coracle " + " ".join(f"etc/coracle/{name}" for name in SECRETS)


def run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def volume(name: str) -> Path:
    """Returns a directory that the image's user owns, creating it if necessary."""
    path = Path(name).absolute()
    path.mkdir(exist_ok=True)
    os.chown(path, USER, USER)
    return path


@dataclass
class Container:
    """A host on the test network. The first name is its host name."""

    names: list[str]
    command: list[str]
    env: dict[str, str]
    mounts: dict[str, Path]
    address: str = ""
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    def wrap(self, command: list[str]) -> list[str]:
        steps = [f"mount --bind -o ro {source} root/{target}" for source, target in [("root", ""), ("/usr", "usr")]]
        steps += ["mount --rbind /dev root/dev", "mount -t proc proc root/proc"]
        steps += [f"mount --bind {shlex.quote(str(source))} root{target}" for target, source in self.mounts.items()]
        env = {"PATH": "/opt:/usr/bin:/bin", "HOSTNAME": self.names[0], **self.env}
        # The volumes are temporary directories, which may be on tmpfs or an overlay.
        env["CORACLE_ALLOW_WEAKER_DURABILITY"] = "true"
        enter = ["chroot", f"--userspec={USER}:{USER}", "root", "env", "-i", "--chdir=/var/lib/coracle"]
        steps.append(shlex.join(["exec", *enter, *(f"{name}={value}" for name, value in env.items()), *command]))
        # The PID namespace ends background processes together with the command.
        isolate = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
        return ["ip", "netns", "exec", self.address, *isolate, "sh", "-ec", "\n".join(steps)]

    def exec(self, *command: str, stdin: bytes = b"") -> str:
        return subprocess.run(self.wrap(list(command)), input=stdin, capture_output=True, check=True).stdout.decode()

    def start(self) -> None:
        with Path(f"{self.names[0]}.log").open("a") as log:
            self.process = subprocess.Popen(self.wrap(self.command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self) -> None:
        """Sends SIGTERM to the command, which is the child of `unshare`."""
        if self.process and self.process.poll() is None:
            children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
            targets = children or [str(self.process.pid)]
            subprocess.run(["kill", *targets], check=False)
            try:
                self.process.wait(timeout=30)
            except subprocess.TimeoutExpired:
                # Killing `unshare` is not enough: changing the user has cleared the child's parent-death signal.
                subprocess.run(["kill", "-KILL", *targets], check=False)
                self.process.wait()
        self.process = None


class Network:
    """A bridge with name resolution. Like a pod, each container that is added receives a new IP address."""

    def __init__(self) -> None:
        self.containers: dict[str, Container] = {}
        self.serial = 0
        run("ip", "link", "add", "bridge0", "up", "type", "bridge")

    def add(self, container: Container) -> Container:
        self.serial += 1
        container.address, link = f"192.0.2.{self.serial}", f"veth{self.serial}"
        run("ip", "netns", "add", container.address)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", container.address)
        run("ip", "link", "set", link, "master", "bridge0", "up")
        for step in ["link set lo up", "link set eth0 up", f"address add {container.address}/24 dev eth0"]:
            run("ip", "-n", container.address, *step.split())
        self.containers[container.names[0]] = container
        self.publish()
        return container

    def remove(self, name: str) -> None:
        container = self.containers.pop(name)
        container.stop()
        run("ip", "netns", "delete", container.address)
        self.publish()

    def publish(self) -> None:
        hosts = "".join(f"{host.address} {' '.join(host.names)}\n" for host in self.containers.values())
        Path("hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        Path("hosts").replace("root/etc/hosts")

    def until(self, condition: str, attempt: Callable[[], Any]) -> None:
        """Retries until the result is true, and restarts the containers that exit in the meantime."""
        deadline, result = time.monotonic() + 120, None
        while time.monotonic() < deadline:
            for container in self.containers.values():
                if container.process and container.process.poll() is not None:
                    container.start()
            try:
                if result := attempt():
                    return
            except subprocess.CalledProcessError as error:
                result = error.stderr
            time.sleep(0.2)
        raise TimeoutError(f"{condition}: {result}")


@contextmanager
def network() -> Iterator[Network]:
    """Restarts this script in its own namespaces, so that no process, mount or link outlives it."""
    if len(sys.argv) != 2 or os.geteuid() != 0:
        sys.exit(f"usage, as root: {sys.argv[0]} BINARY")
    if os.getpid() != 1:
        isolate = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
        os.execvp(isolate[0], [*isolate, sys.executable, "-B", "-u", *sys.argv])
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    binary = Path(sys.argv[1]).resolve()
    os.umask(0o022)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for path in MOUNT_POINTS.split():
            Path("root", path).mkdir(parents=True)
        for path in ["bin", "lib", "lib64"]:
            Path("root", path).symlink_to(f"usr/{path}")
        Path("root/etc/nsswitch.conf").write_text("hosts: files\n")
        shutil.copy(binary, "root/opt/coracle")
        try:
            yield Network()
        except Exception as error:
            for log in sorted(Path().glob("*.log")):
                print(f"== {log}", *log.read_text().splitlines()[-15:], sep="\n")
            print(getattr(error, "stderr", ""))
            raise
