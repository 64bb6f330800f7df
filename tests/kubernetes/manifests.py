"""Checks of what the chart renders, for what no running pod shows."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import yaml

from chart import PRODUCTION, RELEASED, Object, Rejected, of_kind, render, selects

# Values in forms that the released chart accepts, and a key that it ignores.
RELEASED_VALUES: Object = {
    "image": "registry.example/ringmq:0.6.0",
    "imagePullPolicy": "Always",
    "nameServers": {"replicas": "3", "resources": {"limits": {"memory": "1Gi"}}},
    "brokers": {
        "replicas": 4,
        "storage": "1Ti",
        "storageClass": "fast",
        "stopSeconds": "90",
        "environment": {"RINGMQ_RETENTION": "24h", "RINGMQ_AUTO_CREATE_TOPICS": True, "RINGMQ_ADVERTISE": "own"},
    },
    "team": "payments",
}
TOLERATIONS = [{"key": "dedicated", "operator": "Exists"}]
PROMETHEUS = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
EVERYTHING: Object = {
    "imagePullSecrets": [{"name": "registry"}],
    "nameServers": {"tolerations": TOLERATIONS, "priorityClassName": "high"},
    "brokers": {"replicas": 1, "tolerations": TOLERATIONS, "nodeSelector": {"disk": "nvme"}},
    "replicaSets": {"names": ["broker-a", "broker-b"]},
    "gateway": {"tolerations": TOLERATIONS, "clientCaSecret": "devices", "service": {"type": "LoadBalancer"}},
    "dashboard": {"tolerations": TOLERATIONS, "tlsSecret": "public", "writable": True, "flags": ["--sessions", 5]},
    "networkPolicy": {"enabled": True, "monitoring": [PROMETHEUS]},
    "serviceMonitor": {"enabled": True},
}


def pods(objects: list[Object]) -> dict[str, Object]:
    workloads = of_kind(objects, "StatefulSet", "Deployment", "Job")
    return {name: workload["spec"]["template"] for name, workload in workloads.items()}


def variables(pod: Object) -> dict[str, str]:
    listed = pod["spec"]["containers"][0]["env"]
    assert len({variable["name"] for variable in listed}) == len(listed), listed
    return {variable["name"]: variable.get("value") for variable in listed}


def as_upgrade(chart: Path, folder: Path, installed: list[Object]) -> Path:
    """Copies the chart, with the answer to its `lookup`, for which `helm template` has no cluster."""
    copy = Path(shutil.copytree(chart, folder))
    (copy / "installed.json").write_text(json.dumps(of_kind(installed, "StatefulSet")["mq-names"]))
    names = copy / "templates/_names.tpl"
    text, count = re.subn(r"lookup .* }}", '.Files.Get "installed.json" | fromJson }}', names.read_text())
    assert count == 1
    names.write_text(text)
    return copy


def check_name_server_volumes(chart: Path) -> None:
    objects = render(chart, {"brokers": {"storageClass": "fast"}})
    spec = of_kind(objects, "StatefulSet")["mq-names"]["spec"]
    assert spec["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    assert "volumes" not in spec["template"]["spec"]
    with tempfile.TemporaryDirectory() as folder:
        upgraded = as_upgrade(chart, Path(folder) / "chart", objects)
        assert render(upgraded, {"brokers": {"storageClass": "fast"}}) == objects


def check_upgrade(chart: Path) -> None:
    immutable = ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "clusterIP"]
    with tempfile.TemporaryDirectory() as folder:
        upgraded = as_upgrade(chart, Path(folder) / "upgraded", render(RELEASED, {}))
        # `helm upgrade --reuse-values` replaces the new chart's defaults with those of the installed one.
        reused = Path(shutil.copytree(upgraded, Path(folder) / "reused"))
        (reused / "values.yaml").write_bytes(subprocess.check_output(["helm", "show", "values", RELEASED]))
        for values in [{}, RELEASED_VALUES]:
            objects = render(upgraded, values)
            draining = {**values, "brokers": {**values.get("brokers", {}), "drainOnStop": True}}
            assert render(reused, values) == render(upgraded, draining), "only that default has changed"
            new = {(found["kind"], found["metadata"]["name"]): found["spec"] for found in objects}
            old = {(found["kind"], found["metadata"]["name"]): found["spec"] for found in render(RELEASED, values)}
            assert new.keys() == old.keys()
            for key, spec in old.items():
                for field in [*immutable, "replicas", "ports"]:
                    assert new[key].get(field) == spec.get(field), (key, field)
        assert variables(pods(objects)["mq-brokers"])["RINGMQ_ADVERTISE"] == "own"
        hooks = pods(render(chart, {}))["mq-brokers"]["spec"]["containers"][0]["lifecycle"]
        assert "preStop" not in hooks, "a drain can reorder message groups"
        switches = {"networkPolicy": {"enabled": True}, "serviceMonitor": {"enabled": True}}
        assert len(render(reused, switches, PRODUCTION)) == len(render(chart, switches, PRODUCTION))


def check_numbers(chart: Path) -> None:
    large = 10_000_000_000
    section = {"environment": {"LARGE": large, "SMALL": 0.5, "ZERO": 0}, "resources": {"limits": {"memory": large}}}
    values = {"brokers": {**section, "storage": large}, "nameServers": section, "gateway": section}
    objects = render(chart, values, PRODUCTION)
    assert "e+" not in json.dumps(objects).lower()
    for name in ["mq-brokers", "mq-broker-a", "mq-names", "mq-gateway"]:
        assert {"LARGE": str(large), "SMALL": "0.5", "ZERO": "0"}.items() <= variables(pods(objects)[name]).items()


def check_hook_time(chart: Path) -> None:
    for seconds in [900, 3601]:
        (broker,) = pods(render(chart, {"brokers": {"startSeconds": seconds}}))["mq-brokers"]["spec"]["containers"]
        probe = broker["startupProbe"]
        assert 0 <= probe["periodSeconds"] * probe["failureThreshold"] - seconds < probe["periodSeconds"]
        # Each attempt takes more than a second.
        assert f"seq {seconds}" in broker["lifecycle"]["postStart"]["exec"]["command"][-1]


def check_dns_cache(chart: Path) -> None:
    """A pod that is reached by its name holds up a rolling update until DNS caches have its new address."""
    cases: list[tuple[Object, int]] = [({}, 30), ({"dnsCacheSeconds": 0}, 0), ({"dnsCacheSeconds": "60"}, 60)]
    for values, seconds in cases:
        templates = pods(render(chart, values, PRODUCTION))
        for name in ["mq-names", "mq-brokers", "mq-broker-a"]:
            assert templates[name]["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] == seconds, name


def check_restart_margins(objects: list[Object]) -> None:
    """Evictions ignore minReadySeconds, and so do parallel StatefulSets before Kubernetes 1.34."""
    assert "minReadySeconds" not in json.dumps(objects)
    for name, seconds in [("mq-names", 10), ("mq-broker-a", 5)]:
        probe = pods(objects)[name]["spec"]["containers"][0]["readinessProbe"]
        assert (probe["successThreshold"] - 1) * probe["periodSeconds"] >= seconds, name


def check_hook_network(objects: list[Object]) -> None:
    """A network policy admits a pod by its address, which only an init container publishes before postStart."""
    specs = [pod["spec"] for pod in pods(objects).values()]
    hooked = [spec for spec in specs if "postStart" in spec["containers"][0].get("lifecycle", {})]
    assert hooked and all(spec.get("initContainers") for spec in hooked)


def check_backup(chart: Path) -> None:
    restore = {"pods": ["mq-broker-b-2", "mq-brokers-1"], "url": "s3://b/old", "at": "-1h"}
    backup = {"url": "s3://b/new/", "keysSecret": "s3", "environment": {"AWS_REGION": "r"}, "restore": restore}
    objects = render(chart, {**EVERYTHING, "brokers": {"replicas": 2}, "backup": backup}, PRODUCTION)
    for name in ["mq-brokers", "mq-broker-b"]:
        spec = pods(objects)[name]["spec"]
        _, sidecar = spec["containers"]
        assert "s3://b/new/$(POD_NAME)" in sidecar["command"] and sidecar["volumeMounts"][0]["readOnly"]
        _, _, script, *arguments = spec["initContainers"][0]["command"]
        assert arguments == ["sh", "s3://b/old", "--at=-1h"]
        assert "mq-broker-b-0) from=mq-broker-b-2 " in script and "mq-brokers-1) from=mq-brokers-1 " in script
    check_network(objects)
    check_schemas(list(of_kind(objects, "StatefulSet").values()))


def check_compose(path: Path) -> None:
    services = yaml.safe_load(path.read_text())["services"].values()
    own = [service for service in services if service["image"] == "ringmq"]
    assert sum("build" in service for service in own) == 1
    assert all(service["pull_policy"] == "never" for service in own)


def check_placement(objects: list[Object]) -> None:
    templates = pods(objects)
    for name, pod in templates.items():
        assert pod["spec"]["tolerations"] == TOLERATIONS, name
        budgets = of_kind(objects, "PodDisruptionBudget").values()
        # Kubernetes cannot evict a pod that has two.
        assert sum(selects(budget["spec"]["selector"], pod["metadata"]["labels"]) for budget in budgets) <= 1, name
    for name in ["mq-names", "mq-broker-a", "mq-broker-b"]:
        (term,) = templates[name]["spec"]["affinity"]["podAntiAffinity"][
            "requiredDuringSchedulingIgnoredDuringExecution"
        ]
        avoided = [
            other for other, pod in templates.items() if selects(term["labelSelector"], pod["metadata"]["labels"])
        ]
        assert avoided == [name]


def check_network(objects: list[Object]) -> None:
    templates = pods(objects)
    for name, policy in of_kind(objects, "NetworkPolicy").items():
        own, *others = policy["spec"]["ingress"]
        assert all(selects(own["from"][0]["podSelector"], pod["metadata"]["labels"]) for pod in templates.values())
        assert all(rule["from"] and rule["ports"] for rule in others), f"{name} admits everyone"
        metrics = [rule["from"] for rule in others if {"port": 5557} in rule["ports"]]
        assert metrics == ([] if name == "mq-dashboard" else [[PROMETHEUS]])
    services = of_kind(objects, "Service")
    scraped = [
        name
        for monitor in of_kind(objects, "ServiceMonitor").values()
        for name, service in services.items()
        if selects(monitor["spec"]["selector"], service["metadata"]["labels"])
        and monitor["spec"]["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]
    ]
    assert sorted(scraped) == ["mq-brokers", "mq-gateway-metrics", "mq-names", "mq-replicas"], scraped


def check_http_api(chart: Path) -> None:
    for is_on in [False, True]:
        objects = render(chart, {**EVERYTHING, "gateway": {"httpApi": is_on}}, PRODUCTION)
        for kind in ["Service", "NetworkPolicy"]:
            assert ("8083" in str(of_kind(objects, kind)["mq-gateway"])) == is_on, kind
        assert ("--http-api-port=8083" in pods(objects)["mq-gateway"]["spec"]["containers"][0]["command"]) == is_on


def check_schemas(objects: list[Object]) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        # Kubernetes has no schema for the Prometheus Operator's objects.
        yaml.safe_dump_all([found for found in objects if found["kind"] != "ServiceMonitor"], file)
        file.flush()
        result = subprocess.run(["kubernetes-validate", "--strict", file.name], capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr


def check_rejections(chart: Path) -> None:
    cases: list[tuple[Object, str]] = [
        ({"security": {"tlsSecret": ""}}, "security.tlsSecret"),
        ({"security": {"enabled": False}}, "set security.enabled"),
        ({"security": {"enable": True}}, "enable"),
        ({"nameServers": {"replicas": 2}}, "3 or 5"),
        ({"controller": {"enabled": False}}, "needs controller.enabled"),
        ({"controller": {"numbers": [1, 2]}}, "one number for each"),
        ({"replicaSets": {"names": ["names"]}}, "names other pods"),
        ({"replicaSets": {"names": ["a" * 50]}}, "52 characters"),
        ({"replicaSets": {"replicas": 1}}, "replicas"),
        ({"brokers": {"replicas": "many"}}, "replicas"),
        ({"brokers": {"replicas": 8}}, "at least 9"),
        ({"gateway": {"tlsSecret": "public"}, "serviceMonitor": {"enabled": True}}, "gatewayTlsConfig"),
    ]
    for names in [[], ["broker-a-0"], ["mq-broker-a-0", "mq-broker-a-1"]]:
        cases.append(({"backup": {"keysSecret": "s3", "restore": {"url": "s3://b", "pods": names}}}, "restore.pods"))
    for values, reason in cases:
        try:
            render(chart, values, PRODUCTION)
        except Rejected as error:
            assert reason in str(error), (values, error)
        else:
            raise AssertionError(f"accepted: {values}")


def check(chart: Path) -> None:
    check_upgrade(chart)
    check_name_server_volumes(chart)
    check_numbers(chart)
    check_hook_time(chart)
    check_dns_cache(chart)
    check_rejections(chart)
    check_backup(chart)
    check_http_api(chart)
    objects = render(chart, EVERYTHING, PRODUCTION)
    check_placement(objects)
    check_network(objects)
    check_restart_margins(objects)
    check_hook_network(objects)
    check_schemas(objects)
    check_compose(Path(__file__).resolve().parents[2] / "deploy/compose.yaml")
