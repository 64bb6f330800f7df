"""What an operator does with a release whose pods run."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
from pathlib import Path

from chart import NAMESPACE, PRODUCTION, RELEASED, Object, of_kind, render
from cluster import Cluster
from mqtt import Traffic
from pod import DOMAIN, Pod

SUFFIX = f"{NAMESPACE}.svc.{DOMAIN}"
NAMES = f"mq-names.{SUFFIX}:9876"
PASSWORD = "correct horse"
DENIED = 4
# The default seccomp profile would choose the portable runtime too. The number is above what Helm prints in full.
SMALL = {"RINGMQ_RUNTIME": "portable", "RINGMQ_SHARDS": 1, "RINGMQ_RETENTION_BYTES": 10_000_000_000}


def ringmq(pod: Pod, *words: str, stdin: str = "") -> str:
    result = pod.execute(["ringmq", "-q", *words], stdin)
    assert result.returncode == 0, f"ringmq {' '.join(words)} in {pod.name}: {result.stdout}{result.stderr}"
    return result.stdout


def state(operator: Pod, broker: str) -> str:
    output = operator.execute(["ringmq", "cluster", "status", "-o", "json"]).stdout
    rows = json.loads(output or "{}").get("brokers", [])
    return next((str(row["state"]) for row in rows if row["broker"] == broker), "")


def is_drained(cluster: Cluster, operator: Pod, broker: str) -> bool:
    states: list[str] = []

    def responds() -> bool:
        states.append(state(operator, broker))
        return states[-1].startswith(("ok", "drained"))

    cluster.wait(f"{broker} responds", responds)
    return states[-1].startswith("drained")


def check_drain(cluster: Cluster, operator: Pod, broker: str) -> None:
    """For a broker that has just restarted."""
    assert not is_drained(cluster, operator, broker), f"a restart left {broker} drained"
    ringmq(operator, "cluster", "drain", broker)
    cluster.restart(broker)
    assert is_drained(cluster, operator, broker), f"a restart undid the operator's drain of {broker}"
    ringmq(operator, "cluster", "undrain", broker)
    cluster.say("an operator's drain outlasts a restart")


def make_secrets(cluster: Cluster) -> Path:
    """As docs/operating/kubernetes.md does. Returns the CA's file."""
    folder = cluster.node.folder
    hosts = ["*.mq-names", "*.mq-replicas", "*.mq-brokers", "mq-names", "mq-gateway", "mq-dashboard"]
    certificates = ["certificates", "tls", *(f"--host={host}.{SUFFIX}" for host in hosts)]
    for words in [certificates, ["cluster-key", "cluster.key"]]:
        subprocess.run([folder / "bin/ringmq", "generate", *words], cwd=folder, check=True, capture_output=True)
    files = {"tls.crt": "server.pem", "tls.key": "server.key", "ca.crt": "ca.pem"}
    tls = {key: (folder / "tls" / file).read_bytes() for key, file in files.items()}
    cluster.node.secrets.update(
        {
            "ringmq-tls": tls,
            "ringmq-cluster-key": {"cluster.key": (folder / "cluster.key").read_bytes()},
            "ringmq-admin": {"username": b"admin", "password": PASSWORD.encode()},
            "client": {"ca.crt": tls["ca.crt"], "password": PASSWORD.encode()},
        }
    )
    return folder / "tls/ca.pem"


def check_dashboard(cluster: Cluster, authority: Path) -> None:
    """Its certificate is valid for the Service's name, which it accepts, and a browser has to sign in."""
    host = f"mq-dashboard.{SUFFIX}"
    context = ssl.create_default_context(cafile=authority)

    def asks_for_password() -> bool:
        with socket.create_connection((cluster.resolve(host)[0], 8082), 10) as plain:
            connection = http.client.HTTPConnection(host, 8082)
            connection.sock = context.wrap_socket(plain, server_hostname=host)
            with contextlib.closing(connection):
                connection.request("GET", "/")
                response = connection.getresponse()
                return "sign-in" in response.getheader("location", "") or b'type="password"' in response.read()

    cluster.wait("the dashboard asks for a password", asks_for_password)


def check_refusals(client: Pod) -> None:
    anonymous = ["/usr/bin/env", "-u", "RINGMQ_USER", "-u", "RINGMQ_PASSWORD_FILE"]
    for what, command in [("a user", anonymous), ("TLS", [*anonymous, "-u", "RINGMQ_TLS_CA"])]:
        result = client.execute([*command, "ringmq", "topic", "ls"])
        assert result.returncode == DENIED, f"a client without {what} is not denied: {result}"


def check_readiness(cluster: Cluster, replica: Pod) -> None:
    """A replica that is not in sync holds up rolling updates and evictions."""
    probe = replica.probe("readiness")
    os.kill(replica.pid, signal.SIGSTOP)
    cluster.wait("a frozen replica fails its probe", lambda: not probe.attempt())
    os.kill(replica.pid, signal.SIGCONT)
    cluster.wait("the replica passes its probe again", probe.attempt)


def replace_name_server(cluster: Cluster, chart: Path, values: Object) -> None:
    """After the loss of its volume, as docs/operating/kubernetes.md says."""
    cluster.pods["mq-names-0"].stop()
    shutil.rmtree(cluster.node.folder / "claims/data-mq-names-0")
    cluster.create("mq-names", "mq-names-0")
    cluster.apply(render(chart, {**values, "controller": {"numbers": [4, 2, 3]}}, PRODUCTION))
    for ordinal in [2, 1, 0]:
        cluster.restart(f"mq-names-{ordinal}")

    def members() -> list[int]:
        output = cluster.pods["mq-names-0"].execute(["ringmq", "cluster", "controller", "-o", "json"]).stdout
        servers = json.loads(output or "{}").get("controller", {}).get("name_servers", [])
        return sorted(server["number"] for server in servers if server["state"] in ["leads", "follows"])

    cluster.wait("the controller has its new member", lambda: members() == [2, 3, 4])
    cluster.say("replaced a name server that had lost its volume")


def secured(cluster: Cluster, chart: Path) -> None:
    """The production values and one more broker: every pod restarts under MQTT traffic from another namespace."""
    authority = make_secrets(cluster)
    values: Object = {"brokers": {"replicas": 1, "environment": SMALL}}
    objects = render(chart, values, PRODUCTION)
    assert "--insecure" not in json.dumps(objects), "a secured server runs with --insecure"
    cluster.apply(objects)
    cluster.say(f"{len(cluster.pods)} pods are ready or have completed")
    login = {"RINGMQ_TLS_CA": "/secret/ca.crt", "RINGMQ_USER": "admin", "RINGMQ_PASSWORD_FILE": "/secret/password"}
    client = cluster.client("shop", {"NAMESRV_ADDR": NAMES, **login}, "client")
    ringmq(client, "topic", "create", "mqtt", "--queues", "1", "--broker", "broker-a")
    ringmq(client, "user", "create", "device", "--new-password-file", "/secret/password")
    ringmq(client, "acl", "create", "device", "--allow", "publish,subscribe", "--topic", "mqtt")
    check_refusals(client)
    check_dashboard(cluster, authority)

    device = ["-u", "device", "-P", PASSWORD]
    gateway = ["-h", f"mq-gateway.{SUFFIX}", "-p", "8883"]
    traffic = Traffic(client, [*gateway, *device, "--cafile", "/secret/ca.crt"])

    def wait_for_traffic() -> None:
        count = len(traffic.acknowledged) + 10
        cluster.wait("more messages are acknowledged", lambda: len(traffic.acknowledged) >= count)

    wait_for_traffic()
    for port in ["1883", "8883"]:
        plain = ["/usr/bin/mosquitto_pub", "-h", cluster.pods["mq-gateway-0"].address, "-p", port, *device]
        assert client.execute([*plain, "-q", "1", "-t", "plain", "-m", "text"]).returncode != 0, f"plain text on {port}"
    servers = cluster.servers()
    for name in servers:
        cluster.restart(name)
        wait_for_traffic()
    check_drain(cluster, cluster.pods["mq-names-0"], "mq-brokers-0")
    check_readiness(cluster, cluster.pods["mq-broker-a-0"])
    replace_name_server(cluster, chart, values)
    wait_for_traffic()

    acknowledged = traffic.stop()
    stored = set(ringmq(client, "topic", "consume", "mqtt", "--from", "first").split())
    assert acknowledged <= stored, f"acknowledged, but not stored: {sorted(acknowledged - stored)}"
    cluster.wait("the subscriber has every acknowledged message", lambda: acknowledged <= traffic.received)
    cluster.say(f"{len(servers)} pods restarted; {len(acknowledged)} messages acknowledged, stored and received")

    # An upgrade runs the Job again, which must not bring back an administrator that was removed.
    ringmq(client, "user", "create", "ann", "--administrator", "yes", "--new-password-file", "/secret/password")
    ringmq(client, "--user", "ann", "--yes", "user", "rm", "admin")
    (job,) = (name for name, pod in cluster.pods.items() if pod.has_completed)
    cluster.create(cluster.owners[job], job)
    cluster.wait_until_ready()
    users = json.loads(ringmq(client, "--user", "ann", "user", "ls", "-o", "json"))["users"]
    assert sorted(user["name"] for user in users) == ["ann", "device"], users


def upgrade(cluster: Cluster, chart: Path) -> None:
    """From the released chart, with its values. Its hook leaves each broker drained for the new pod."""
    environment = {"RINGMQ_RUNTIME": "portable", "RINGMQ_SHARDS": 1}
    values: Object = {"brokers": {"drainOnStop": True, "environment": environment}}
    released = render(RELEASED, values)
    # These pods run the new programs, whose name server needs a directory.
    names = of_kind(released, "StatefulSet")["mq-names"]["spec"]["template"]["spec"]
    names["volumes"] = [{"name": "data", "emptyDir": {}}]
    names["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    names["containers"][0]["command"] += ["--data-dir", "/data/names"]
    cluster.apply(released)
    operator = cluster.client(NAMESPACE, {"NAMESRV_ADDR": "mq-names:9876"})
    brokers = ["mq-brokers-0", "mq-brokers-1"]
    assert not any(is_drained(cluster, operator, broker) for broker in brokers)
    ringmq(operator, "topic", "create", "orders")
    sent: list[str] = []

    def send(client: Pod) -> None:
        messages = [f"message-{len(sent) + number}" for number in range(50)]
        ringmq(client, "--timeout", "20s", "topic", "produce", "orders", stdin="\n".join(messages))
        sent.extend(messages)

    send(operator)
    cluster.apply(render(chart, values))
    for name in cluster.servers():
        cluster.restart(name)
        assert not any(is_drained(cluster, operator, broker) for broker in brokers), f"drained after {name}"
        send(operator)
    check_drain(cluster, operator, brokers[0])
    client = cluster.client("shop", {"NAMESRV_ADDR": NAMES})
    send(client)
    stored = set(ringmq(client, "topic", "consume", "orders", "--from", "first").split())
    assert stored == set(sent), f"lost: {set(sent) - stored}"
    cluster.say(f"another namespace reads all {len(sent)} messages")
