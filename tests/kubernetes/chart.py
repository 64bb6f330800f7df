"""Renders a Helm chart into Kubernetes objects."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/ringmq"
PRODUCTION = CHART / "values-production.yaml"
# The chart of the last release, as `helm package` made it.
RELEASED = ROOT / "tests/samples/chart-0.5.0.tgz"
RELEASE = "mq"
NAMESPACE = "messaging"


class Rejected(Exception):
    """Helm did not accept the values."""


def render_text(chart: Path, values: Object, *files: Path) -> str:
    command = ["helm", "template", RELEASE, str(chart), "--namespace", NAMESPACE]
    command += [f"--values={file}" for file in (*files, "-")]
    result = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
    if result.returncode != 0:
        raise Rejected(result.stderr)
    return result.stdout


def render(chart: Path, values: Object, *files: Path) -> list[Object]:
    return [found for found in yaml.safe_load_all(render_text(chart, values, *files)) if found]


def of_kind(objects: list[Object], *kinds: str) -> dict[str, Object]:
    return {found["metadata"]["name"]: found for found in objects if found["kind"] in kinds}


def selects(selector: Object, labels: Object) -> bool:
    """Whether a label selector matches. Of the operators, the chart uses only `In`."""
    expressions = selector.get("matchExpressions", [])
    assert all(expression["operator"] == "In" for expression in expressions), selector
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(expression["key"]) in expression["values"] for expression in expressions
    )
