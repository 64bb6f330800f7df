"""Runs a pod of one container as the kubelet does: command, environment, volumes, hooks and probes.

The container is process 1 of its own PID namespace, in a read-only root, as the pod's user and without capabilities.
It is stricter than Kubernetes in one way: a failed hook, a failed liveness probe or a server that exits fails the test.
A probe that has not succeeded yet is tried without its initial delay, and more often than its period says.
Its first success counts, whatever its `successThreshold`.

Not modelled: images, scheduling, resources, seccomp, NetworkPolicy, and the variables of Services.
"""

import http.client
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chart import Object
from network import NODE, Network

DOMAIN = "cluster.local"
PROGRAMS = ["ringmq", "ringmq-broker", "ringmq-namesrv", "ringmq-gateway"]
# Programs of debian:bookworm-slim. Hooks must not find others that this host happens to have, such as curl.
TOOLS = ["sh", "cat", "cut", "grep", "rm", "sed", "seq", "sleep", "sync", "touch", "tr"]
POLL_SECONDS = 0.5
HOOK_SECONDS_MAX = 90


@dataclass
class Node:
    """What all pods share."""

    folder: Path
    programs: Path
    network: Network
    secrets: dict[str, dict[str, bytes]]
    failures: list[str]


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) as Kubernetes does. Unknown names stay, and $$ is $."""
    return re.sub(r"\$\$|\$\(([^)]*)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


def bind(source: Path, target: Path, options: str) -> None:
    target.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-o", options, source, target], check=True)


class Pod:
    def __init__(self, node: Node, namespace: str, name: str, template: Object, subdomain: str = "") -> None:
        self.node, self.namespace, self.name, self.subdomain = node, namespace, name, subdomain
        self.labels: Object = template["metadata"]["labels"]
        self.spec: Object = template["spec"]
        (self.container,) = self.spec["containers"]
        self.netns, self.address = node.network.attach()
        self.root = node.folder / self.netns
        self.log = node.folder / f"{name}.log"
        self.environment = self.make_environment()
        self.pid = 0
        # The kubelet reports a pod's address, and so DNS has it, only when postStart has ended.
        self.is_published = False
        self.is_ready = False
        self.has_completed = False
        self.stopping = threading.Event()
        self.make_root()

    def make_environment(self) -> dict[str, str]:
        variables: dict[str, str] = {}
        for variable in self.container.get("env") or []:
            assert variable["name"] not in variables, f"{variable['name']} is set twice"
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = {"metadata.name": self.name}[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                value = self.node.secrets[source["secretKeyRef"]["name"]][source["secretKeyRef"]["key"]].decode()
            else:
                value = expand(variable["value"], variables)
            variables[variable["name"]] = value
        return {"PATH": "/usr/local/bin:/tools", "HOME": "/", **variables}

    def make_root(self) -> None:
        root = self.root
        for folder in ["etc", "proc", "tools", "data"]:
            (root / folder).mkdir(parents=True)
        for folder in ["bin", "sbin", "lib", "lib64"]:
            (root / folder).symlink_to(f"usr/{folder}")
        for tool in TOOLS:
            (root / "tools" / tool).symlink_to(f"/usr/bin/{tool}")
        own = f"{self.name}.{self.subdomain}.{self.namespace}.svc.{DOMAIN} " if self.subdomain else ""
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {own}{self.name}\n")
        search = f"{self.namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}"
        (root / "etc/resolv.conf").write_text(f"search {search}\nnameserver {NODE}\noptions ndots:5\n")
        (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
        mounts = [(Path("/usr"), "usr", "bind,ro"), (self.node.programs, "usr/local/bin", "rbind")]
        mounts += [(Path("/dev"), "dev", "rbind"), (Path("/sys"), "sys", "rbind")]
        for mount in self.container.get("volumeMounts", []):
            options = "bind,ro" if mount.get("readOnly") else "bind"
            mounts.append((self.make_volume(mount["name"]), mount["mountPath"].lstrip("/"), options))
        for _, target, _ in mounts:
            (root / target).mkdir(parents=True, exist_ok=True)
        bind(root, root, "bind,ro")
        for source, target, options in mounts:
            bind(source, root / target, options)

    def make_volume(self, name: str) -> Path:
        """Returns a Secret's files, an emptyDir or the pod's persistent volume. All belong to root and fsGroup."""
        group = self.spec["securityContext"].get("fsGroup")
        volume = next((volume for volume in self.spec.get("volumes", []) if volume["name"] == name), None)
        if volume is None or "emptyDir" in volume:
            owner = self.name if volume is None else self.netns
            folder = self.node.folder / ("claims" if volume is None else "empty") / f"{name}-{owner}"
            folder.mkdir(parents=True, exist_ok=True)
            if group is not None:
                os.chown(folder, 0, group)
                folder.chmod(0o2775)
            return folder
        secret = volume["secret"]
        folder = self.node.folder / "secrets" / self.netns / name
        (folder / "..data").mkdir(parents=True)
        for item in secret["items"]:
            file = folder / "..data" / item["path"]
            file.write_bytes(self.node.secrets[secret["secretName"]][item["key"]])
            os.chown(file, 0, group or 0)
            file.chmod(secret.get("defaultMode", 0o644) | (0 if group is None else 0o440))
            (folder / item["path"]).symlink_to(f"..data/{item['path']}")
        return folder

    def as_user(self, command: list[str]) -> list[str]:
        context = self.spec["securityContext"]
        assert context["runAsNonRoot"] and context["runAsUser"] != 0, context
        groups = f"--groups={context['fsGroup']}" if "fsGroup" in context else "--clear-groups"
        user = [f"--reuid={context['runAsUser']}", f"--regid={context.get('runAsGroup', 0)}", groups]
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        confined = ["/usr/bin/setpriv", *user, "--no-new-privs", "--bounding-set=-all"]
        return [*confined, "/usr/bin/env", "-i", *variables, *command]

    def inside(self, command: list[str]) -> list[str]:
        """Returns what runs a command in the container, as `kubectl exec` does."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--net", "--pid", "--root", "--wd"]
        return [*enter, *self.as_user(command)]

    def execute(self, command: list[str], stdin: str = "", timeout: float = 30) -> subprocess.CompletedProcess[str]:
        with subprocess.Popen(
            self.inside(command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                output, errors = process.communicate(stdin, timeout)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                output, errors = process.communicate()
                errors += f"no result after {timeout} s"
            return subprocess.CompletedProcess(command, process.wait(), output, errors)

    def start(self) -> None:
        words = [*self.container["command"], *self.container.get("args", [])]
        command = self.as_user([expand(word, self.environment) for word in words])
        isolate = ["nsenter", f"--net=/run/netns/{self.netns}", "unshare", "--mount", "--pid", "--fork"]
        isolate += ["--mount-proc", f"--root={self.root}", "--wd=/data"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen([*isolate, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.supervisor = threading.Thread(target=self.guarded, args=(self.supervise,), daemon=True)
        self.supervisor.start()

    def guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self.node.failures.append(f"{self.name}: {error!r}")

    def find_process(self) -> None:
        """Waits until process 1 of the container has its root and its user."""
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        while self.process.poll() is None:
            try:
                pid = int(children.read_text())
                if f"Uid:\t{self.spec['securityContext']['runAsUser']}\t" in Path(f"/proc/{pid}/status").read_text():
                    self.pid = pid
                    return
            except ValueError, OSError:
                pass
            time.sleep(0.01)

    def supervise(self) -> None:
        self.find_process()
        if self.spec.get("restartPolicy") == "OnFailure":
            if self.process.wait() == 0:
                self.has_completed = True
            elif not self.stopping.wait(POLL_SECONDS):
                self.start()
            return
        self.run_hook("postStart", HOOK_SECONDS_MAX)
        self.is_published = True
        startup, liveness, readiness = (self.probe(kind) for kind in ["startup", "liveness", "readiness"])
        while not self.stopping.is_set():
            assert self.process.poll() is None, f"it exited with {self.process.returncode}"
            if startup.has_succeeded or startup.check():
                liveness.check()
                self.is_ready = readiness.check()
            for probe in [startup, liveness]:
                assert not probe.has_given_up or self.stopping.is_set(), f"this probe failed: {probe.spec}"
            self.stopping.wait(POLL_SECONDS / 5)

    def run_hook(self, kind: str, timeout: float) -> None:
        if hook := self.container.get("lifecycle", {}).get(kind):
            result = self.execute(hook["exec"]["command"], timeout=timeout)
            assert result.returncode == 0, f"{kind} failed: {result.stderr[-2000:]}"

    def port(self, port: int | str) -> int:
        named = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        return int(named.get(port, port))

    def probe(self, kind: str) -> Probe:
        return Probe(self, self.container.get(f"{kind}Probe"))

    def stop(self) -> None:
        """Deletes the pod. Its hook and its server must end within the grace period, and the server with 0."""
        self.stopping.set()
        self.supervisor.join()
        self.is_ready = False
        deadline = time.monotonic() + self.spec.get("terminationGracePeriodSeconds", 30)
        self.run_hook("preStop", deadline - time.monotonic())
        os.kill(self.pid, signal.SIGTERM)
        code = self.process.wait(deadline - time.monotonic())
        assert code == 0, f"{self.name} exited with {code}"
        self.is_published = False
        self.node.network.detach(self.netns)


class Probe:
    def __init__(self, pod: Pod, spec: dict[str, Any] | None) -> None:
        self.pod, self.spec = pod, spec or {}
        self.period = self.spec.get("periodSeconds", 10)
        self.has_succeeded = False
        self.has_given_up = False
        self.due = 0.0
        self.failing_since: float | None = None

    def check(self) -> bool:
        """Runs the probe if it is due, and returns whether the pod passes it."""
        now = time.monotonic()
        if now >= self.due:
            if self.attempt():
                self.has_succeeded, self.has_given_up, self.failing_since = True, False, None
            else:
                self.failing_since = self.failing_since or now
                self.has_given_up = now - self.failing_since >= self.period * (self.spec.get("failureThreshold", 3) - 1)
            self.due = time.monotonic() + (self.period if self.has_succeeded else POLL_SECONDS)
        return self.has_succeeded and not self.has_given_up

    def attempt(self) -> bool:
        pod, timeout = self.pod, self.spec.get("timeoutSeconds", 1)
        try:
            if "exec" in self.spec:
                command = [expand(word, pod.environment) for word in self.spec["exec"]["command"]]
                return pod.execute(command, timeout=timeout).returncode == 0
            if "tcpSocket" in self.spec:
                socket.create_connection((pod.address, pod.port(self.spec["tcpSocket"]["port"])), timeout).close()
            if request := self.spec.get("httpGet"):
                connection = http.client.HTTPConnection(pod.address, pod.port(request["port"]), timeout)
                if request.get("scheme") == "HTTPS":
                    # The kubelet does not verify certificates.
                    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                    connection = http.client.HTTPSConnection(
                        connection.host, connection.port, timeout=timeout, context=context
                    )
                connection.request("GET", request["path"], headers={"Connection": "close"})
                with connection.getresponse() as response:
                    return 200 <= response.status < 400
            return True
        except OSError, http.client.HTTPException:
            return False


def install(programs: Path, folder: Path) -> None:
    """Makes the image's /usr/local/bin, which has only our four programs."""
    folder.mkdir()
    for name in PROGRAMS:
        (folder / name).touch()
        subprocess.run(["mount", "-o", "bind,ro", programs / name, folder / name], check=True)
    assert shutil.which("ringmq", path=folder), f"{programs}/ringmq is not executable"
