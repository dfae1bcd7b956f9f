"""The procedures in security.md."""

import subprocess

from _manual import MANUAL
from _site import NODES, Site, until

TOKEN_ONLY = "env -u CORACLE_CLIENT_TLS_CERT -u CORACLE_CLIENT_TLS_KEY coracle"
CURL = "curl --silent --cacert certs/ca.pem"


def hold_connection(site: Site, certs: str) -> subprocess.Popen[bytes]:
    """Subscribes to a Redis channel with ada's certificate. The process exits when the node closes the connection."""
    client = f"openssl s_client -quiet -connect 10.0.0.1:9690 -cert {certs}/ada.pem -key {certs}/ada.key"
    process = site.spawn(f"{client} <<< 'SUBSCRIBE held-{certs}'", on="desk")
    until("the subscription", lambda: f"held-{certs}" in site.log("desk"))
    return process


def open_all_ports(site: Site) -> None:
    site.run(
        "cat >> /etc/coracle.toml; systemctl restart coracle", on=NODES[0], stdin='redis = "10.0.0.1"\netcd = true\n'
    )


def test_renew_certificates_and_rotate_the_ca(site: Site) -> None:
    site.production()
    open_all_ports(site)
    renewal, rotation = MANUAL["security.md#renew-a-certificate"], MANUAL["security.md#rotate-the-ca"]
    site.run(renewal.block())
    site.run(renewal.inline("coracle certs --user"))
    served = site.run("openssl s_client -connect 10.0.0.1:9590")
    assert site.path("certs/10.0.0.1.pem").read_text() in served

    def step(number: int) -> None:
        site.run(rotation.block(number))
        site.check()
        site.run(f"{TOKEN_ONLY} put sessions/{number} x --credentials web.token")

    step(0)
    step(1)
    old, new = hold_connection(site, "certs"), hold_connection(site, "new")
    step(2)
    until("the old certificate is disconnected", lambda: old.poll() is not None)
    refused = site.run("coracle get a --tls-cert old-certs/ada.pem --tls-key old-certs/ada.key", code=77)
    assert "not signed by this cluster's CA" in refused and new.poll() is None


def check_audit_log(site: Site) -> None:
    """Fails to authenticate and exceeds a role on each port of the first node."""
    token = site.path("web.token").read_text().strip()

    def events(*parts: str) -> int:
        log = site.run(MANUAL["security.md#audit-log"].block())
        assert token not in log and "hidden" not in log, log
        return sum(all(part in line for part in (*parts, "client=10.0.0.100:")) for line in log.splitlines())

    redis = "openssl s_client -quiet -connect 10.0.0.1:9690"
    commands = [
        "GET hidden",
        "SET hidden hidden",
        "MULTI\nLPUSH hidden a\nEXEC",
        "EVAL \"redis.call('get','hidden')\" 0",
    ]
    site.run(redis, stdin="\n".join([f"AUTH {token}", *commands, "QUIT\n"]))
    assert (events("request denied", 'user="web"', "port=9690"), events("failed", "port=9690")) == (len(commands), 0)
    site.run(redis, stdin="GET hidden\nAUTH hidden-name hidden-password\nQUIT\n")
    assert events("authentication failed", "port=9690") == 2

    etcd = f"""{CURL} https://10.0.0.1:9590/v3/kv/range --data '{{"key":"YQ=="}}' --header 'Authorization: TOKEN'"""
    http = f"{CURL} https://10.0.0.1:9790/key?key=68 --oauth2-bearer TOKEN"
    cli = f"echo TOKEN > tried; ! {TOKEN_ONLY} --credentials tried --endpoints 10.0.0.1:9590 --no-member-refresh"
    for request in [etcd, http, f"{cli} get hidden --stale", f"{cli} log-level info"]:
        for credential, message in [("hidden-token", "authentication failed"), (token, 'request denied user="web"')]:
            before = events(message)
            site.run(request.replace("TOKEN", credential))
            assert events(message) > before, request

    backup = f"{TOKEN_ONLY} --credentials backup.token --endpoints 10.0.0.1:9590 --no-member-refresh backup"
    site.run(f"{backup} audited.backup --stale")
    assert events("backup started", "stale=true") == 1

    site.run(redis, stdin="AUTH hidden\n" * 500 + "QUIT\n")
    # The flood may span two intervals.
    assert 60 <= events("authentication failed") < 200


def test_manage_credentials(site: Site) -> None:
    site.production()
    open_all_ports(site)
    check_audit_log(site)
    site.run(f"{TOKEN_ONLY} backup daily.backup --credentials backup.token")
    site.run(f"{TOKEN_ONLY} backup daily.backup --credentials web.token", code=77)

    site.run(
        "echo first-secret > old.password; echo second-secret > new.password; echo bob:first-secret > bob.credentials"
    )
    site.run("coracle user add bob --role read --password-file old.password --output bob.token --timeout 60s")
    site.run("echo bob:$(cat bob.token) > bob.named-token")
    change = MANUAL["security.md#change-your-password"].block().strip() + " --timeout 60s"
    site.run(change + " --role admin", code=77)
    site.run(change.replace("change bob", "change ada"), code=77)
    assert "current password" in site.run(change.replace("bob.credentials", "bob.named-token"), code=77)
    site.run(change)
    site.run("coracle get check/1 --credentials bob.credentials --timeout 60s", code=77)
    site.run(
        "echo bob:second-secret > bob.credentials; coracle get check/1 --credentials bob.credentials --timeout 60s"
    )

    site.run("mv certs/ada.key lost.key")
    site.run(MANUAL["security.md#recover-lost-credentials"].block())
    site.check()
    lost = "env -u CORACLE_CREDENTIALS coracle get check/1 --tls-cert certs/ada.pem --tls-key lost.key"
    site.run(lost, code=77)
    site.run("cp ada.token old.token; " + MANUAL["security.md#rotate-a-token"].inline("coracle user change"))
    site.run("coracle user list --credentials old.token", code=77)
    site.run(f"coracle leave {site.members()[NODES[2]]['id']}")

    disable = MANUAL["security.md#disable-authentication"].block().strip()
    site.run(disable.removesuffix("--yes"), code=2)
    site.run(disable + " --credentials web.token", code=77)
    site.run(disable)
    site.run(lost)
    assert "client certificate required" in site.run("coracle get check/1", code=77)

    log = "".join(site.log(host) for host in NODES)
    for event in [
        'details="bob: new password, new token, roles [read]" outcome="ok"',
        'change own password user="bob"',
        'set user user=":recovery"',
        'remove member user="ada"',
        "member removed",
        'disable authentication user="ada"',
    ]:
        assert event in log, event
    assert not any(secret in log for secret in ["-secret", "pbkdf2", "sha256:", "recovery-"])


def test_require_client_certificates(site: Site) -> None:
    site.production()
    get = f"{TOKEN_ONLY} get check/1 --credentials web.token --endpoints 10.0.0.1:9590 --no-member-refresh"
    site.run("cat >> /etc/coracle.toml; systemctl restart coracle", on=NODES[0], stdin="client-cert-auth = true\n")
    site.check()
    assert "certificate" in site.run(get, code=77)
    until("the health check passes", lambda: site.run(f"{CURL} --fail https://10.0.0.1:9790/health/ready"))


def test_secure_a_running_cluster(site: Site) -> None:
    site.install(*NODES)
    create, serve = MANUAL["security.md#mutual-tls-between-nodes"].block().split("\n", 1)
    site.run(f"{create}; export CORACLE_ENDPOINTS={','.join(f'{host}:9590' for host in NODES)}")
    nodes: dict[str, subprocess.Popen[bytes]] = {}

    def restart(host: str, command: str) -> None:
        if host in nodes:
            nodes[host].terminate()
            nodes[host].wait()
        nodes[host] = site.spawn(command, on=host)

    def for_host(command: str, host: str) -> str:
        return "\n".join(line if "--peers" in line else line.replace(NODES[0], host) for line in command.splitlines())

    for host in NODES:
        site.run(f"tar --create certs/ca.pem certs/{host}.* | ssh root@{host} tar --extract --no-same-owner")
        peers = ",".join(f"{peer}:9490" for peer in NODES)
        restart(host, f"coracle serve {host}:9490 --api {host}:9590 --insecure --peers {peers}")
    site.check()

    section = MANUAL["security.md#enable-tls-on-a-running-cluster"]
    options = "--api 10.0.0.1:9590 --insecure" + serve.splitlines()[-1]
    both, plaintext = section.inline("coracle serve").replace("…", options), "/ip4/10.0.0.1/tcp/9490"
    for command in [both, both.replace(plaintext, "")]:
        for host in NODES:
            starts = site.log(host).count("\nready")
            restart(host, for_host(command, host))
            until("the node is ready", lambda: site.log(host).count("\nready") > starts)  # noqa: B023
        site.check()
    expected = {host: [f"/ip4/{host}/tcp/9491/tls"] for host in NODES}
    until("the records follow", lambda: {host: it["addresses"] for host, it in site.members().items()} == expected)

    for host in NODES:
        restart(host, for_host(serve.replace("9490", "9491"), host))
    issue, status = MANUAL["security.md#tls-for-clients"].block().splitlines()
    site.run(issue)
    until("TLS for clients", lambda: site.run(status))
    site.run("export CORACLE_CLIENT_TLS_{CA=certs/ca.pem,CERT=certs/ada.pem,KEY=certs/ada.key}")
    site.check()
    assert "write:sessions/ read:config/" in site.run(MANUAL["security.md#users-and-roles"].block())
    site.check()
