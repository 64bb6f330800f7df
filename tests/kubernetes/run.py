"""Tests the Helm chart without Kubernetes. It needs helm and PyYAML, and root for the tests that run pods.

Those run in PID, mount and network namespaces of their own, with all files in a tmpfs. So no process, mount, interface
or file outlasts this program, however it ends.
"""

import argparse
import os
import subprocess
import sys
import traceback
from pathlib import Path

import manifests
import scenarios
from chart import CHART
from cluster import Cluster

SCENARIOS = {"secured": scenarios.secured, "upgrade": scenarios.upgrade}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with ringmq, ringmq-broker and the other servers")
    parser.add_argument("test", choices=["manifests", *SCENARIOS])
    parser.add_argument("--chart", type=Path, default=CHART)
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.test == "manifests":
        manifests.check(arguments.chart)
        return
    if not arguments.isolated:
        isolate = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*isolate, sys.executable, "-B", *sys.argv, "--isolated"])
    assert os.getpid() == 1, "--isolated is only for this program's own use"
    os.umask(0o022)
    # `ip netns` keeps its files there too.
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"], check=True)
    cluster = Cluster(Path("/run"), arguments.programs.resolve())
    code = 0
    try:
        SCENARIOS[arguments.test](cluster, arguments.chart)
        assert not cluster.node.failures, cluster.node.failures
    except Exception:
        cluster.print_logs()
        traceback.print_exc(file=sys.stdout)
        code = 1
    sys.stdout.flush()
    # The kernel ends all other processes of the namespace with this one.
    os._exit(code)


if __name__ == "__main__":
    main()
