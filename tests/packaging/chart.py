"""Runs the Helm chart's own commands through scaling, lost volumes, backup, recovery and restore.

This script stands in for the StatefulSet controller and the kubelet. It needs root, helm, iproute2, curl, redis-cli and
PyYAML:

    sudo python3 -B tests/packaging/chart.py target/debug/coracle
"""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import yaml
from _containers import PACKAGING, SECRETS, Container, Network, network, run, volume

VALUES = "backup.claimName=backups,backup.keep=2,serviceMonitor.enabled=true,redis.enabled=true,options.etcd=true"
VALUES += ",redis.sentinel=true,prometheusRule.enabled=true"
MEMORY_REQUEST = 1 << 30
SERVICE_ACCOUNT = "var/run/secrets/kubernetes.io/serviceaccount"
# Pods take turns with IPv4 and dual-stack addresses. Only the families matter.
POD_IPS = ["192.0.2.1", "192.0.2.1,2001:db8::1"]


def create_secrets() -> None:
    """Creates the certificates with the command in the manual."""
    manual = (PACKAGING.parent / "docs/operations/kubernetes.md").read_text()
    run("bash", "-c", "root/opt/" + manual[manual.index("coracle certs --user admin") : manual.index("secret() {")])
    for secret in SECRETS:
        owner = "coracle.default.svc" if secret == "node" else secret
        for key, file in [("ca.crt", "ca.pem"), ("tls.crt", f"{owner}.pem"), ("tls.key", f"{owner}.key")]:
            shutil.copyfile(Path("certs", file), volume(f"coracle-{secret}") / key)


def render(values: str, *options: str) -> dict[str, Any]:
    chart = PACKAGING / "helm/coracle"
    text = run("helm", "template", "coracle", chart, "--namespace=default", "--set", values, *options)
    items = list(yaml.safe_load_all(text))
    prefixes = ["Bootstrap" if item["metadata"]["name"] == "coracle-bootstrap" else "" for item in items]
    return {prefix + item["kind"]: item for prefix, item in zip(prefixes, items, strict=True)}


def secrets(spec: dict[str, Any]) -> list[str]:
    return [source["secret"]["secretName"] for source in spec["template"]["spec"]["volumes"] if "secret" in source]


def manifests() -> None:
    objects, upgraded = render(VALUES), render(VALUES, "--is-upgrade")
    assert secrets(objects["StatefulSet"]["spec"]) == ["coracle-node"]
    assert secrets(objects["CronJob"]["spec"]["jobTemplate"]["spec"]) == ["coracle-backup"]
    # `helm template` finds no secrets, as in a release that predates the backup secret.
    assert secrets(upgraded["CronJob"]["spec"]["jobTemplate"]["spec"]) == ["coracle-admin"]
    rules = objects["PrometheusRule"]["spec"]["groups"][0]["rules"]
    assert rules and all('{namespace="default",service="coracle-nodes"' in rule["expr"] for rule in rules)
    archived = render("archive.url=s3://backups/shop,archive.credentialsSecret=s3")["StatefulSet"]["spec"]
    node = archived["template"]["spec"]["containers"][0]
    assert secrets(archived) == ["coracle-node", "coracle-archive"] and {"secretRef": {"name": "s3"}} in node["envFrom"]
    assert {"name": "CORACLE_ARCHIVE", "value": "s3://backups/shop"} in node["env"]
    render("archive=null")
    assert "BootstrapRole" not in objects
    assert not objects["Deployment"]["spec"]["template"]["spec"]["automountServiceAccountToken"]
    single = render("replicas=1")
    admin = single["Deployment"]["spec"]["template"]["spec"]
    assert admin["serviceAccountName"] == single["BootstrapRoleBinding"]["subjects"][0]["name"]
    assert single["BootstrapRole"]["rules"][0]["resourceNames"] == [single["BootstrapConfigMap"]["metadata"]["name"]]
    # The record must survive every sync and maintenance mode.
    assert "data" not in render("replicas=1,maintenance=true")["BootstrapConfigMap"]
    # `--reuse-values` omits the values that an older chart did not have.
    render("prometheusRule=null,redis.enabled=true,redis.mode=null,redis.sentinel=null,tls.backupSecret=null")
    print("ok  render the manifests")


class Release:
    def __init__(self, net: Network) -> None:
        self.net, self.replicas = net, 0
        self.objects: dict[str, Any] = {}
        self.keys: list[str] = []

    def container(self, name: str, pod: dict[str, Any]) -> Container:
        spec = pod["containers"][0]
        env = dict(self.objects["ConfigMap"]["data"]) if "envFrom" in spec else {}
        fields = {"MEMORY_REQUEST": str(MEMORY_REQUEST), "POD_IPS": POD_IPS[self.net.serial % len(POD_IPS)]}
        env |= {it["name"]: it["value"] if "value" in it else fields[it["name"]] for it in spec.get("env", [])}
        sources = {"data": f"data-{name}", "tmp": f"tmp-{name}"}
        for source in pod["volumes"]:
            if "emptyDir" in source:
                continue
            is_secret = "secret" in source
            claim = source["secret"]["secretName"] if is_secret else source["persistentVolumeClaim"]["claimName"]
            sources[source["name"]] = claim
        mounts = {mount["mountPath"]: volume(sources[mount["name"]]) for mount in spec["volumeMounts"]}
        if pod["automountServiceAccountToken"]:
            mounts[f"/{SERVICE_ACCOUNT}"] = volume("kubernetes")
        names = [name, f"{name}.coracle-nodes", f"{name}.coracle-nodes.default.svc"]
        return self.net.add(Container(names, spec["command"], env, mounts))

    def job(self, spec: dict[str, Any]) -> None:
        container = self.container("job", spec["template"]["spec"])
        try:
            container.exec(*container.command)
        finally:
            self.net.remove("job")

    def upgrade(self, replicas: int, maintenance: str = "false") -> None:
        objects = render(f"{VALUES},replicas={replicas},maintenance={maintenance}")
        if self.objects and "Job" in objects:
            self.job(objects["Job"]["spec"])
        self.objects, before, self.replicas = objects, self.replicas, replicas
        self.delete(*range(replicas, before))
        if "admin" in self.net.containers:
            self.net.remove("admin")
        if "Deployment" in objects:
            self.container("admin", objects["Deployment"]["spec"]["template"]["spec"]).start()
        self.create(*range(before, replicas))

    def admin(self, *arguments: str) -> str:
        return self.net.containers["admin"].exec("coracle", *arguments)

    def template(self) -> dict[str, Any]:
        return self.objects["StatefulSet"]["spec"]["template"]

    def create(self, *numbers: int) -> None:
        for number in numbers:
            self.container(f"coracle-{number}", self.template()["spec"]).start()

    def delete(self, *numbers: int, volumes: bool = False) -> None:
        for number in numbers:
            self.net.remove(f"coracle-{number}")
            if volumes:
                shutil.rmtree(f"data-coracle-{number}")

    def recreate(self, *numbers: int, volumes: bool = False) -> None:
        self.delete(*numbers, volumes=volumes)
        self.create(*numbers)

    def pod(self, number: int) -> Container:
        return self.net.containers[f"coracle-{number}"]

    def voters(self) -> list[str]:
        members = json.loads(self.admin("members", "--json", "--timeout=2s"))["members"]
        is_settled = all(member["role"] == "voter" and member["connected"] for member in members)
        return [member["id"] for member in members if is_settled]

    def check(self, step: str) -> None:
        """Checks that the pods are ready and are the only voters, and that each one has every key written so far."""
        pods = [self.pod(number) for number in range(self.replicas)]
        probe = ["curl", "--silent", "--fail", "127.0.0.1:9790/health/ready"]
        self.net.until(step, lambda: all(pod.exec(*probe) for pod in pods) and len(self.voters()) == len(pods))
        self.keys.append(f"step/{len(self.keys):02}")
        self.admin("put", self.keys[-1], step)
        for pod in pods:
            own = ["--endpoints", f"{pod.names[1]}:9590", "--no-member-refresh"]
            assert int(self.admin("count", "--prefix", "step/", *own)) == len(self.keys), pod.names[0]
        print(f"ok  {step}")


def check_closed(release: Release) -> None:
    """Checks a new cluster's users, and that neither a node's certificate nor a port forward gives access."""
    marker = Path("data-coracle-0/coracle-data/needs-users")
    release.net.until("the users are added", lambda: not marker.exists())
    users = {user["user"]: user for user in json.loads(release.admin("user", "list", "--json"))}
    roles = {name: user["roles"] for name, user in users.items()}
    assert roles == {"admin": ["admin"], "backup": ["backup"], "prometheus": ["read:prometheus/"]}, roles
    get = "coracle get step/00 --endpoints 127.0.0.1:9590; [ $? -eq 77 ]"
    for prefix in ["", "unset CORACLE_CLIENT_TLS_CERT CORACLE_CLIENT_TLS_KEY; "]:
        release.pod(0).exec("sh", "-c", prefix + get)
    # The admin's token is a random one that nobody holds.
    assert not any(user["password"] or (user["token"] and name != "admin") for name, user in users.items()), users
    print("ok  close a new cluster")


def existing_cluster(release: Release) -> None:
    """Checks that a cluster without users gets none, even if the first pod loses its volume while all are down."""
    release.admin("user", "disable-auth", "--yes")
    for volumes in [False, True]:
        release.upgrade(release.replicas)
        release.delete(*range(1, release.replicas))
        release.recreate(0, volumes=volumes)
        release.create(*range(1, release.replicas))
        release.check(f"restart a cluster without users, {'without' if volumes else 'with'} the first volume")
        assert not Path("data-coracle-0/coracle-data/needs-users").exists()
        assert not json.loads(release.admin("user", "list", "--json"))


def scrape(release: Release) -> None:
    tls = release.objects["ServiceMonitor"]["spec"]["endpoints"][0]["tlsConfig"]
    secret, host = "/etc/coracle/prometheus", tls["serverName"]
    client = release.net.add(Container(["prometheus"], [], {}, {secret: volume(tls["keySecret"]["name"])}))
    files = ["--cacert", f"{secret}/ca.crt", "--cert", f"{secret}/tls.crt", "--key", f"{secret}/tls.key"]
    address = release.pod(1).address
    # Prometheus connects to the pod's IP address, and verifies the certificate against `serverName`.
    target = ["--resolve", f"{host}:9790:{address}", "-H", f"Host: {address}:9790", f"https://{host}:9790/metrics"]
    metrics = client.exec("curl", "--silent", "--show-error", "--fail", *files, *target)
    assert f"coracle_client_memory_max_bytes {MEMORY_REQUEST // 4}" in metrics
    # The kubelet probes the pod's IP address too, but without TLS or credentials.
    client.exec("curl", "--silent", "--show-error", "--fail", f"http://{address}:9790/health/live")
    release.net.remove("prometheus")


def client_ports(release: Release) -> None:
    """Checks the Sentinel port, and that the certificate covers the service's usual names."""
    admin, address = release.net.containers["admin"], release.pod(1).address
    files = ["--cacert", "/etc/coracle/admin/ca.crt"]
    for host in ["coracle", "coracle.default", "coracle.default.svc.cluster.local"]:
        target = ["--resolve", f"{host}:9790:{address}", f"https://{host}:9790/health/live"]
        admin.exec("curl", "--silent", "--show-error", "--fail", *files, *target)
    files += ["--cert", "/etc/coracle/admin/tls.crt", "--key", "/etc/coracle/admin/tls.key"]
    sentinel = ["redis-cli", "-h", address, "-p", "9890", "--tls", *files]
    assert ".coracle-nodes.default.svc\nport\n9890" in admin.exec(*sentinel, "SENTINEL", "SENTINELS", "mymaster")
    for pod in map(release.pod, range(release.replicas)):
        for port in [9490, 9590, 9690, 9790, 9890] if ":" in pod.env["POD_IPS"] else []:
            pod.exec("bash", "-c", f"</dev/tcp/::1/{port}")
    for container in [admin, release.pod(1)]:
        container.exec("mktemp")
    print("ok  reach the client ports")


def scaling(release: Release) -> None:
    template = release.template()
    for replicas in [5, 3, 5]:
        release.upgrade(replicas)
        release.check(f"scale to {replicas}")
        assert release.template() == template, "scaling must not restart the other pods"


def lost_volumes(release: Release) -> None:
    for numbers in [(0,), (1, 4)]:
        before = set(release.voters())
        release.recreate(*numbers, volumes=True)
        release.check(f"lose the volumes of pods {numbers}")
        assert len(before - set(release.voters())) == len(numbers)
        for number in numbers:
            assert "asking to replace the member" in Path(f"coracle-{number}.log").read_text()
        assert "removing member" not in Path("admin.log").read_text()

    release.delete(0, 1, 3, 4)
    release.recreate(2, volumes=True)
    release.net.until("the empty pod starts", Path("data-coracle-2/coracle-data/identity").exists)
    release.create(0, 1, 3, 4)
    release.check("lose a volume while all pods are down")


def set_maintenance(release: Release, value: str) -> None:
    release.upgrade(release.replicas, maintenance=value)
    release.delete(*range(release.replicas))
    release.create(*range(release.replicas))


def set_data_aside(release: Release, *numbers: int) -> None:
    for number in numbers:
        release.pod(number).exec("sh", "-c", '[ ! -d coracle-data ] || mv coracle-data "coracle-data.$(date +%s)"')


def lost_majority(release: Release) -> None:
    release.recreate(0, 1, 2, volumes=True)
    try:
        release.upgrade(3)
    except subprocess.CalledProcessError:
        print("ok  refuse to scale down without a quorum")
    assert release.replicas == 5
    set_maintenance(release, "true")
    release.pod(3).exec("coracle", "doctor")
    release.pod(3).exec("coracle", "recover", "--yes")
    set_data_aside(release, 0, 1, 2, 4)
    set_maintenance(release, "false")
    release.check("recover from pod 3")


def backup_and_restore(release: Release) -> None:
    for name in ["coracle-20000101T000000Z.backup", "coracle-20000102T000000Z.backup", "other.backup"]:
        (volume("backups") / name).touch()
    job = release.objects["CronJob"]["spec"]["jobTemplate"]["spec"]
    release.job(job)
    older, newest, other = sorted(Path("backups").iterdir())
    assert (older.name, other.name) == ("coracle-20000102T000000Z.backup", "other.backup")
    # A restore raises the revision, so the cluster now looks like one that has lost its data since that backup.
    run("root/opt/coracle", "restore", newest, "--storage", "file:ahead")
    run("root/opt/coracle", "backup", older, "--from", "ahead")
    shutil.chown(older, newest.stat().st_uid)
    with contextlib.suppress(subprocess.CalledProcessError):
        release.job(job)
    assert sorted(Path("backups").iterdir()) == [older, newest, other], "the job has deleted a better backup"
    release.admin("clear", "--prefix", "step/")
    set_maintenance(release, "true")
    set_data_aside(release, *range(release.replicas))
    release.pod(0).exec("coracle", "restore", "-", stdin=newest.read_bytes())
    set_maintenance(release, "false")
    release.check("restore a backup")


def start_api_server(net: Network) -> Path:
    """Returns the file with the ConfigMap that the server stores."""
    host, folder = "kubernetes.default.svc", volume("kubernetes")
    Path("root", SERVICE_ACCOUNT).mkdir(parents=True)
    run("root/opt/coracle", "certs", "--host", host)
    for name, file in [("ca.crt", "ca.pem"), ("tls.crt", f"{host}.pem"), ("tls.key", f"{host}.key")]:
        shutil.copyfile(Path("certs", file), folder / name)
    shutil.copy(PACKAGING.parent / "tests/packaging/_api_server.py", folder)
    (folder / "token").write_text("token")
    stored = folder / "configmap.json"
    stored.write_text("{}")
    shutil.chown(stored, folder.stat().st_uid)
    server = net.add(Container([host], ["python3", "_api_server.py"], {}, {"/var/lib/coracle": folder}))
    run("ip", "netns", "exec", server.address, "sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_unprivileged_port_start")
    server.start()
    return stored


def single_pod(net: Network, record: Path) -> None:
    release = Release(net)
    release.upgrade(1)
    release.check("install a single pod")
    check_closed(release)
    net.until("the bootstrap is recorded", lambda: "bootstrapped" in record.read_text())

    release.recreate(0, volumes=True)
    release.upgrade(1)
    log, requests = Path("coracle-0.log"), Path("kubernetes.default.svc.log")
    net.until("the empty pod waits", lambda: log.read_text().count("has no data and no peers") == 2)
    before = requests.read_text().count("GET")
    net.until("the admin pod has completed a round", lambda: requests.read_text().count("GET") >= before + 2)
    # This fails if the pod has a cluster.
    release.admin("bootstrap", "--alone")
    print("ok  leave a single pod that has lost its volume to the operator")
    release.delete(0, volumes=True)
    net.remove("admin")
    record.write_text("{}")


def main(net: Network) -> None:
    manifests()
    create_secrets()
    record = start_api_server(net)
    single_pod(net, record)
    release = Release(net)
    release.upgrade(3)
    release.check("install")
    check_closed(release)
    scrape(release)
    client_ports(release)
    scaling(release)
    lost_volumes(release)
    lost_majority(release)
    for replicas in [1, 3]:
        release.upgrade(replicas)
        release.check(f"scale to {replicas}")
        net.until("the existing cluster is recorded", lambda: "bootstrapped" in record.read_text())
    backup_and_restore(release)
    existing_cluster(release)


if __name__ == "__main__":
    with network() as test_network:
        main(test_network)
