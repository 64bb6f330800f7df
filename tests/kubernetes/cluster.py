"""Runs rendered objects as the controllers of Kubernetes do: StatefulSets, Deployments, Jobs and Services.

A rolling update goes on as soon as a pod is ready.
"""

import functools
import itertools
import time
from collections.abc import Callable
from pathlib import Path

from chart import NAMESPACE, Object, of_kind
from network import Network
from pod import DOMAIN, Node, Pod, install

WAIT_SECONDS_MAX = 90
LOG_LINES = 25


class Cluster:
    def __init__(self, folder: Path, programs: Path) -> None:
        install(programs, folder / "bin")
        self.services: dict[str, Object] = {}
        self.service_addresses: dict[str, str] = {}
        self.workloads: dict[str, Object] = {}
        self.pods: dict[str, Pod] = {}
        self.owners: dict[str, str] = {}
        self.suffixes = itertools.count()
        self.node = Node(folder, folder / "bin", Network(self.resolve), {}, [])
        self.started = time.monotonic()

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.started:5.1f} s  {text}", flush=True)

    def wait(self, what: str, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            assert not self.node.failures, self.node.failures
            if holds():
                return
            assert time.monotonic() < deadline, f"waited {WAIT_SECONDS_MAX} s until {what}"
            time.sleep(0.2)

    def selected(self, service: Object) -> list[Pod]:
        spec = service["spec"]
        pods = [pod for pod in list(self.pods.values()) if spec["selector"].items() <= pod.labels.items()]
        return [pod for pod in pods if pod.is_published and (pod.is_ready or spec.get("publishNotReadyAddresses"))]

    def resolve(self, name: str) -> list[str]:
        suffix = f".{NAMESPACE}.svc.{DOMAIN}"
        host, _, service = name.removesuffix(suffix).rpartition(".")
        if not name.endswith(suffix) or service not in self.services:
            return []
        if service in self.service_addresses:
            return [] if host else [self.service_addresses[service]]
        pods = self.selected(self.services[service])
        return [pod.address for pod in pods if not host or (pod.name, pod.subdomain) == (host, service)]

    def endpoints(self, service: str, port: Object) -> list[tuple[str, int]]:
        target: int | str = port.get("targetPort") or port["port"]
        return [(pod.address, pod.port(target)) for pod in self.selected(self.services[service])]

    def apply(self, objects: list[Object]) -> None:
        """Starts the workloads that are new, and waits for them. Pods that run keep their old template."""
        self.services = of_kind(objects, "Service")
        for name, service in self.services.items():
            if service["spec"].get("clusterIP") != "None" and name not in self.service_addresses:
                ports = {
                    port["port"]: functools.partial(self.endpoints, name, port) for port in service["spec"]["ports"]
                }
                self.service_addresses[name] = self.node.network.add_service(dict(ports))
        known, self.workloads = self.workloads, of_kind(objects, "StatefulSet", "Deployment", "Job")
        for name, workload in self.workloads.items():
            for ordinal in range(0 if name in known else workload["spec"].get("replicas", 1)):
                self.create(name, f"{name}-{ordinal}")
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        def waiting() -> list[str]:
            return [name for name, pod in self.pods.items() if not (pod.is_ready or pod.has_completed)]

        try:
            self.wait("all pods are ready", lambda: not waiting())
        except AssertionError as error:
            raise AssertionError(f"{error}; not ready: {waiting()}") from None

    def create(self, owner: str, name: str) -> Pod:
        spec = self.workloads[owner]["spec"]
        pod = Pod(self.node, NAMESPACE, name, spec["template"], spec.get("serviceName", ""))
        self.pods[name], self.owners[name] = pod, owner
        pod.start()
        return pod

    def restart(self, name: str) -> None:
        """Replaces a pod by one with its workload's current template and another address."""
        owner = self.owners[name]
        if self.workloads[owner]["kind"] == "Deployment":
            self.create(owner, f"{owner}-new{next(self.suffixes)}")
            self.wait_until_ready()
            self.pods[name].stop()
            del self.pods[name]
        else:
            self.pods[name].stop()
            self.create(owner, name)
        self.wait_until_ready()
        self.say(f"restarted {name}")

    def servers(self) -> list[str]:
        """All pods but those of Jobs. A StatefulSet is updated from its highest ordinal down."""
        return sorted((name for name, pod in self.pods.items() if not pod.has_completed), reverse=True)

    def client(self, namespace: str, variables: dict[str, str], secret: str = "") -> Pod:
        """Starts an application's pod, with a Secret's files in /secret."""
        container: Object = {"command": ["sleep", "infinity"]}
        container["env"] = [{"name": name, "value": value} for name, value in variables.items()]
        spec: Object = {"containers": [container], "securityContext": {"runAsNonRoot": True, "runAsUser": 1000}}
        if secret:
            items = [{"key": key, "path": key} for key in self.node.secrets[secret]]
            spec["volumes"] = [{"name": "secret", "secret": {"secretName": secret, "items": items}}]
            container["volumeMounts"] = [{"name": "secret", "mountPath": "/secret"}]
        pod = Pod(self.node, namespace, f"client-in-{namespace}", {"metadata": {"labels": {}}, "spec": spec})
        pod.start()
        self.wait("the client's pod runs", lambda: pod.is_ready)
        return pod

    def print_logs(self) -> None:
        for log in sorted(self.node.folder.glob("*.log")):
            print(f"== {log.stem}", *log.read_text(errors="replace").splitlines()[-LOG_LINES:], sep="\n")
