"""Runs the pods of deploy/kubernetes.yaml as processes, with the names that the headless service would give them.

`test_deploy` runs `python -m tests.docs.pods DIRECTORY [SOURCES]` in new network, mount and process namespaces. With
the sources of an earlier release, the cluster begins with that release and `--peer`. Each pod is a network namespace,
and gets a new IP address at every start: IPv4 with an earlier release, and otherwise IPv6.
"""

import shutil
import subprocess
import sys
from functools import partial
from itertools import count
from pathlib import Path

import yaml

from tests.docs.machines import Server, has_three_voters, load, ready
from tests.support.clusters import wait_until
from tests.support.namespaces import Hosts, make_bridge, plug_in, unplug
from tests.support.serving import ROOT, environment

RESOURCES = yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text())
[SPEC] = [each["spec"] for each in RESOURCES if each["kind"] == "StatefulSet"]
[CONTAINER] = SPEC["template"]["spec"]["containers"]
SERVICE = SPEC["serviceName"]
NAMES = [f"replidict-{number}" for number in range(SPEC["replicas"])]

_numbers = count(1)


class Pod(Server):
    def __init__(self, root: Path, name: str, network: str) -> None:
        self.root = root
        self.name = name
        self.address = ""
        self._network = network
        (root / name).mkdir()

    def schedule(self) -> None:
        self.address = f"{self._network}{next(_numbers)}"
        plug_in(self.name, self.address)

    def start(self, old_sources: Path | None = None) -> None:
        arguments = [self._for_here(each) for each in CONTAINER["args"]]
        if old_sources is not None:
            arguments = [each for each in arguments if not each.startswith(("--discover", "--voter-count"))]
            arguments += [f"--peer={name}.{SERVICE}:9001" for name in NAMES]
        settings = {each["name"]: self._for_here(each["value"]) for each in CONTAINER["env"] if "value" in each}
        self._process = subprocess.Popen(
            ["ip", "netns", "exec", self.name, sys.executable, "-m", "replidict", *arguments],
            cwd=old_sources or ROOT,
            env=environment(settings),
        )

    def _for_here(self, text: str) -> str:
        text = text.replace("$(NAME)", self.name).replace("/data/", f"{self.root}/{self.name}/")
        return text.replace("/secrets/", f"{self.root}/secrets/")

    def evict(self) -> None:
        self._process.terminate()
        self._process.wait(60)
        unplug(self.name)


def main(root: Path, old_sources: Path | None = None) -> None:
    network = "10.0.1." if old_sources else "fd00:1::"
    make_bridge(f"{network}254")
    certified = [f"{name}.{SERVICE}" for name in NAMES]
    subprocess.run(["sh", ROOT / "deploy" / "secrets.sh", root / "secrets", *certified], check=True)
    hosts = Hosts(root / "hosts")
    pods = [Pod(root, name, network) for name in NAMES]

    def start(some: list[Pod], sources: Path | None = None) -> None:
        for pod in some:
            pod.schedule()
        hosts.publish((pod.address, name) for pod in pods for name in (SERVICE, f"{pod.name}.{SERVICE}"))
        for pod in some:
            pod.start(sources)
        ready(some)

    start(pods, old_sources)
    assert pods[0].ask("/kv/first", b"x") is not None
    with load(pods) as written:
        if old_sources is not None:
            for pod in pods:
                pod.evict()
                start([pod])
        pods[0].evict()
        shutil.rmtree(root / pods[0].name / "node")
        start(pods[:1])
        wait_until(partial(has_three_voters, pods[0]), "the pod with the empty volume is a voter")
        pods[1].evict()

    wait_until(lambda: pods[0].ask("/kv/last", b"x") is not None, "the new voter makes a majority")
    assert [key for key in ["first", *written] if pods[0].ask(f"/kv/{key}") != b"x"] == []


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
