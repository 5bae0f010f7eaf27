"""An owner who creates a cluster with `bootstrap`, deploys a service, and checks that it works."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.droplet import Droplet, Region
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

Node = Machine | Droplet

PAGE = "Hello, world\n"
LARGE_BYTES = 200_000  # many full packets, which a wrong MTU would lose
TIMEOUT_S = 240
SERVE = (
    f"echo {PAGE.strip()} >/index.html; head -c {LARGE_BYTES} /dev/zero >/large; "
    "exec httpd -f -p 80 -h /"
)
#: Prints the number of nodes that have the service's name, and the bytes from each of its tasks.
IN_A_TASK = r"""
addresses() { nslookup -type=a "$1" | sed -n 's/^Address: \([0-9.]*\)$/\1/p'; }
addresses hello-web.service.consul. | wc -l
for task in $(addresses tasks.web.); do timeout 20 wget -qO- "$task/large" | wc -c; done
"""


@dataclass
class Owner:
    """The owner's computer, and the machines by the addresses at which the owner reaches them."""

    lab: Lab
    laptop: Laptop
    key: str
    nodes: dict[str, Node] = field(default_factory=dict)

    def rent(self, name: str, address: str, *, own_kernel: bool = False) -> Machine:
        """Make a machine that accepts the owner's key, and return it switched off."""
        machine = self.lab.machine(name, address=address, own_kernel=own_kernel)
        self.nodes[address] = machine
        let_in(machine, None, self.key)
        sources = (repositories.nftables_source(self.lab), repositories.wireguard_source(self.lab))
        repositories.use_only(machine, *sources)
        return machine

    def rent_emulated(self, image: Path) -> Droplet:
        """Boot a virtual machine named server1, and return when the owner can log in."""
        region = Region(self.lab)
        droplet = region.droplet("server1", address="10.10.0.61", image=image, keys=[self.key])
        self.nodes[droplet.metadata["interfaces"]["public"][0]["ipv4"]["ip_address"]] = droplet
        droplet.boot()
        assert droplet.wait_cloud_init()["errors"] == []
        return droplet

    def configure(self, **settings: object) -> None:
        """Write cluster.yaml. Consul comes from the lab, unless the settings say otherwise."""
        keys = {"consul": cluster.cluster_file(self.lab)["consul"], **settings}
        (self.laptop.home / "demo").mkdir(0o700, exist_ok=True)
        (self.laptop.home / "demo/cluster.yaml").write_text(yaml.safe_dump(keys))

    def bootstrap(self, private: Mapping[str, str] | None = None, options: str = "") -> str:
        """Run `bootstrap`, and return its output; `private` has second addresses by name."""
        lines = []
        for address, node in self.nodes.items():
            lines.append(f"{node.name} {address} {(private or {}).get(node.name, '')}\n")
        (self.laptop.home / "machines.txt").write_text("".join(lines))
        return self.laptop.must(f"nodeagent bootstrap demo machines.txt {options}")

    def deploy(self, *, ingress: bool, archive: Path | None = None) -> None:
        """Run a web server on each node. Only machines with their own kernel have `ingress`."""
        url = self.lab.serve(archive or images.box_archive())
        for node in self.nodes.values():
            node.sh(f"curl -sSf {url} | docker load", timeout_s=TIMEOUT_S)
        web = {
            "image": images.BOX_IMAGE,
            "command": ["sh", "-c", SERVE],
            "stop_signal": "KILL",
            "ports": [{"mode": "ingress" if ingress else "host", "published": 80, "target": 80}],
            "deploy": {"mode": "global", "endpoint_mode": "vip" if ingress else "dnsrr"},
        }
        stack = {"name": "hello", "services": {"web": web}}
        (self.laptop.home / "hello.yaml").write_text(yaml.safe_dump(stack))
        self.laptop.must("nodeagent deploy demo hello.yaml")

    def wait_service(self) -> None:
        """Wait until each node answers, and its task resolves names and reaches all tasks."""
        count = len(self.nodes)
        expected = [str(count), *[str(LARGE_BYTES)] * count]

        def answers() -> bool | Waiting:
            for address, node in self.nodes.items():
                if self.lab.run("curl", "-sm10", f"http://{address}", check=False).stdout != PAGE:
                    return Waiting(f"{node.name} does not answer")
                output = in_task(node, IN_A_TASK)
                if output.split() != expected:
                    return Waiting(f"in the task on {node.name}: {output}")
            return True

        wait_until(answers, TIMEOUT_S, "the service", pause_s=1)

    def assert_healthy(self) -> None:
        """The self-test has passed on each node, and `diagnose` finds nothing."""
        for node in self.nodes.values():
            self_test = json.loads(node.sh("nodeagent self-test --json", timeout_s=TIMEOUT_S))
            assert self_test["cause"] == ""
            assert self_test["conditions"]["has_peers"] == (len(self.nodes) > 1)
            _wait_for_no_finding(node)
        self.laptop.must("nodeagent status demo")


@contextlib.contextmanager
def with_laptop(lab: Lab, home: Path) -> Iterator[Owner]:
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    owner = Owner(lab, Laptop(lab, home), key)
    try:
        yield owner
    finally:
        for node in owner.nodes.values():
            node.destroy()


def _wait_for_no_finding(node: Node) -> None:
    """Under emulation, whether all probes answer within their second depends on the box's load."""
    outcomes = ("ok", "incomplete") if isinstance(node, Droplet) else ("ok",)

    def finds_nothing() -> bool | Waiting:
        done = node.run("nodeagent", "diagnose", "--json", check=False, timeout_s=TIMEOUT_S)
        report = json.loads(done.stdout)
        print(f"{node.name}: {report['verdict']['sentence']}")
        state = (report["verdict"], report["unknown"])
        return report["verdict"]["outcome"] in outcomes or Waiting(state)

    wait_until(finds_nothing, TIMEOUT_S, f"{node.name} to be healthy", pause_s=2)


def task_id(node: Node) -> str:
    return node.sh("docker ps --quiet --filter name=hello_web")


def in_task(node: Node, script: str) -> str:
    """Run a script in the node's task of the service, and return both of its outputs."""
    command = ("docker", "exec", task_id(node), "sh", "-c", script)
    done = node.run(*command, check=False, timeout_s=120)
    return done.stdout + done.stderr
