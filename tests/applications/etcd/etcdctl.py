"""etcdctl's everyday commands, in plain text and with TLS and a password."""

import json
import subprocess
from pathlib import Path

from _common import CORACLE, URLS, node, require, run, started, until


def check(members: int, *options: str) -> None:
    base = ["etcdctl", *options]

    def ctl(*words: str, text: str = "") -> list[str]:
        return run(*base, *words, text=text).split()

    until("the API is ready", lambda: ctl("put", "a", "1"))
    first = json.loads(run(*base, "get", "a", "-w", "json"))["header"]["revision"]
    assert ctl("txn", text='value("a") = "1"\n\nput a 2\nget a\n\n\n') == ["SUCCESS", "OK", "a", "2"]
    assert ctl("get", "a", f"--rev={first}") == ["a", "1"]
    with started(*base, "watch", "a", f"--rev={first}", stdout=subprocess.PIPE) as watch:
        assert [watch.stdout.readline().strip() for _ in range(6)] == ["PUT", "a", "1", "PUT", "a", "2"]

    lease = ctl("lease", "grant", "600")[1]
    ctl("put", "leased", "x", f"--lease={lease}")
    assert "TTL(600)" in ctl("lease", "keep-alive", "--once", lease)
    assert lease in ctl("lease", "list")
    ctl("lease", "revoke", lease)
    assert ctl("get", "leased") == []

    assert ctl("lock", "mutex", "echo", "locked") == ["locked"]
    with started(*base, "elect", "chair", "ada", stdout=subprocess.PIPE) as first_candidate:
        assert first_candidate.stdout.readline().startswith("chair/")
        with started(*base, "elect", "chair", "bob", stdout=subprocess.PIPE) as second_candidate:
            first_candidate.terminate()
            assert [second_candidate.stdout.readline().strip() for _ in range(2)][1] == "bob"

    assert ctl("compaction", str(first + 1))[0] == "compacted"
    assert len(run(*base, "member", "list").splitlines()) == members
    ctl("endpoint", "health")
    assert run(*base, "defrag", "--command-timeout=60s").count("Finished defragmenting") == members

    def statuses() -> list[dict]:
        return [it["Status"] for it in json.loads(run(*base, "endpoint", "status", "-w", "json"))]

    followers = [it["header"]["member_id"] for it in statuses() if it["header"]["member_id"] != it["leader"]]
    if followers:
        ctl("move-leader", f"{followers[0]:x}")
        until("the leader has moved", lambda: all(it["leader"] == followers[0] for it in statuses()))


require("etcdctl")
check(3, f"--endpoints={','.join(URLS)}")

run(CORACLE, "certs", "--host", "127.0.0.1")
Path("password").write_text("correct horse battery")
tls = ["--tls-ca", "certs/ca.pem", "--tls-cert", "certs/127.0.0.1.pem", "--tls-key", "certs/127.0.0.1.key"]
with node("--storage", "file:secure", "--api-tls", *tls, peer="/tls") as api:
    add = [CORACLE, "--endpoints", api, *tls, "user", "add", "ada", "--role", "admin", "--password-file", "password"]
    until("the user is added", lambda: run(*add) is not None)
    secure = [f"--endpoints=https://{api}", "--cacert=certs/ca.pem"]
    check(1, *secure, "--user=ada:correct horse battery")
    for login in [], ["--user=ada:wrong"]:
        assert subprocess.run(["etcdctl", *secure, *login, "get", "a"], capture_output=True, check=False).returncode
