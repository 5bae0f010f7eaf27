"""The laptop's verbs and their usual errors in a terminal of 80 columns, which breaks no line.

The steps run in their order. `SCREENS=DIRECTORY` saves what the terminal has shown.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from nodeagent.commands.command_table import GROUPS
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.faults.trials.limits import FILLS_SHM
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.scenarios.volumes import wait_forgotten
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.terminal import Screen, type_in_terminal

pytestmark = pytest.mark.in_order

LOGINS = {"server1": "192.0.2.51", "worker1": "192.0.2.52"}
ADDRESSES = {"server1": "10.10.15.11", "worker1": "10.10.15.21"}
ROOTS_KEYS = "/root/.ssh/authorized_keys"
#: Gives root's key the options that cloud-init gives it on Ubuntu's images.
DISABLE_ROOT = """
from cloudinit import ssh_util
options = ssh_util.DISABLE_USER_OPTS.replace("$USER", "ubuntu").replace("$DISABLE_USER", "root")
ssh_util.setup_user_keys([open("/root/key.pub").read()], "root", options)
"""


@dataclass
class Site:
    laptop: Laptop
    machines: dict[str, Machine] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)  # a step goes on, to show all its screens
    count: int = 0  # of the screens so far

    def type(self, command: str, exit_code: int = Exit.OK, answer: str = "") -> Screen:
        screen = type_in_terminal(self.laptop, command, answer)
        text = "\n".join([f"$ {command}", *screen.lines, ""])
        print(text)
        self.count += 1
        if directory := os.environ.get("SCREENS"):
            name = "-".join(re.findall(r"\w+", command.partition("nodeagent")[2])[:4])
            Path(directory, f"{self.count:02}-{name}.txt").write_text(text, "utf-8")
        self.faults += screen.broken_lines
        if screen.exit_code != exit_code:
            self.faults.append(f"{command}: exit {screen.exit_code}")
        return screen

    def write(self, name: str, text: str) -> None:
        (self.laptop.home / name).parent.mkdir(exist_ok=True)
        (self.laptop.home / name).write_text(text, "utf-8")


@pytest.fixture(scope="module")
def machines(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    home = tmp_path_factory.mktemp("laptop")
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(Path(sys.executable).with_name("nodeagent"))
    (home / "nodeagent.pyz").symlink_to(cluster.release())
    made = Site(Laptop(lab, home))
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    try:
        for name, address in ADDRESSES.items():
            machine = made.machines[name] = lab.machine(name, address=address)
            let_in(machine, LOGINS[name], key)
            machine.write("/root/key.pub", f"{key}\n")
            repositories.install(machine, repositories.NFTABLES)
            machine.boot()
        for machine in made.machines.values():
            machine.wait_cloud_init(300)
        made.write("list.txt", f"server1 {LOGINS['server1']} {ADDRESSES['server1']}\n")
        yield made
    finally:
        for machine in made.machines.values():
            machine.destroy()
        lab.run("ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)


@pytest.fixture
def site(machines: Site) -> Iterator[Site]:
    machines.faults.clear()
    yield machines
    assert machines.faults == []


def test_a_line_that_the_terminal_breaks_is_noticed(site: Site) -> None:
    screen = type_in_terminal(site.laptop, "printf '%080d\\n%081d\\n' 1 2")
    assert screen.broken_lines == [f"{2:081}"]


def test_help_and_mistakes(site: Site) -> None:
    site.type("nodeagent --help")
    for group in ("create a cluster", "change a cluster", "inspect a cluster"):
        for verb in GROUPS[group]:
            site.type(f"nodeagent {verb} --help")
    site.type("nodeagent psuh demo", Exit.USAGE)
    site.type("nodeagent uninstall", Exit.USAGE)
    site.type("nodeagent push production", Exit.USAGE)
    site.type("nodeagent bootstrap demo", Exit.USAGE)


def test_validate(site: Site) -> None:
    site.type(site.type("nodeagent validate list.txt", Exit.BAD_SPEC).lines[-1].strip())
    head = "cluster: demo\nservers: 1\naddress: eth1\njoin: [10.0.0.1]\n"
    site.write("indent.yaml", f"{head}backups:\n  every: 1h\n   size: 2g\n")
    site.type("nodeagent validate indent.yaml", Exit.BAD_SPEC)
    site.write("keys.yaml", f"{head}backups: {{evry: 1h, size: lots}}\nports: {{cluster: shut}}\n")
    site.type("nodeagent validate keys.yaml", Exit.BAD_SPEC)


def test_a_login_without_the_images_user(site: Site) -> None:
    server = site.machines["server1"]
    try:
        server.sh(f": >{ROOTS_KEYS}")
        screen = site.type("nodeagent bootstrap demo list.txt", Exit.WAITING)
        assert f"USER@{LOGINS['server1']}" in screen.words
        server.run("python3", "-c", DISABLE_ROOT)
        screen = site.type("nodeagent bootstrap demo list.txt", Exit.WAITING)
        assert f"write its login as ubuntu@{LOGINS['server1']}" in screen.words
    finally:
        server.sh(f"cat /root/key.pub >{ROOTS_KEYS}")


def test_bootstrap_and_add(site: Site) -> None:
    consul = cluster.cluster_file(site.laptop.lab)["consul"]
    site.write("demo/cluster.yaml", yaml.safe_dump({"consul": consul, "security": "off"}))
    site.type("nodeagent bootstrap demo list.txt", Exit.BLOCKED)
    site.write("demo/cluster.yaml", yaml.safe_dump({"consul": consul}))
    site.type("nodeagent bootstrap demo list.txt --plan --open")
    screen = site.type("nodeagent bootstrap demo list.txt --open --program nodeagent.pyz")
    plan, *progress = [line for line in screen.lines if line.startswith("server1:")]
    assert (plan.startswith("server1: will get"), progress) == (True, ["server1: ready"])
    site.type("nodeagent add demo server1 192.0.2.59", Exit.USAGE)
    screen = site.type(f"nodeagent add demo worker1 {LOGINS['worker1']} --open")
    assert "worker1: first contact, trusted by its key ED25519 SHA256:" in screen.words
    assert "worker1: install nodeagent" not in screen.words
    site.type("nodeagent validate demo")


def test_push(site: Site) -> None:
    site.type("nodeagent push demo")
    site.write("demo/nodes/worker1.yaml", "engine: {options: {bridge: no-such-bridge}}\n")
    site.type("nodeagent push demo --plan")
    screen = site.type("nodeagent push demo", Exit.BLOCKED)
    assert "does not run with those of demo/nodes/worker1.yaml: " in screen.words
    site.write("demo/nodes/worker1.yaml", "labels: {disk: ssd}\n")
    site.type("nodeagent push demo")
    site.write("demo/restic.env", "AWS_ACCESS_KEY_ID=example\n")
    assert "nothing to change" not in site.type("nodeagent push demo").words


def test_logs_changes_update_and_backup(site: Site) -> None:
    site.type("nodeagent logs demo --lines 6")
    site.type("nodeagent logs demo --node worker9", Exit.USAGE)
    site.type("nodeagent changes demo")
    site.type("nodeagent update demo --plan", Exit.BLOCKED)
    site.type("nodeagent backup demo no-such.backup", Exit.USAGE)
    site.type("nodeagent backup demo --now")
    site.type("nodeagent backup demo")
    site.type("nodeagent backup demo --download saved")
    with (site.laptop.home / "demo/cluster.yaml").open("a", encoding="utf-8") as file:
        file.write("updates: {window: 02:00-05:00}\n")
    site.type("nodeagent push demo")
    site.type("nodeagent update demo --plan")


def test_relayed_verbs_and_reboot(site: Site) -> None:
    site.type("nodeagent help --all")
    site.type("nodeagent pause demo slow disks")
    site.type("nodeagent reboot demo", Exit.BLOCKED)
    site.type("nodeagent resume demo")
    site.type("nodeagent timeline demo")
    site.type("nodeagent apply demo", Exit.USAGE)
    site.type("nodeagent reset demo --node worker1", Exit.USAGE)
    site.type("nodeagent ssh demo worker9", Exit.USAGE)
    site.type("nodeagent exec demo db", Exit.USAGE)
    site.type("nodeagent reboot demo worker1", answer="y")
    site.write("demo/heartbeat.url", "hc-ping.com\n")
    site.type("nodeagent push demo", Exit.BAD_SPEC)
    site.write("demo/heartbeat.url", f"{site.laptop.lab.url}/no-such-check\n")
    site.type("nodeagent push demo")
    wait_until(lambda: "because" in site.laptop.must("nodeagent status demo"), 90, "a check", 3)
    site.type("nodeagent status demo")
    site.write("demo/heartbeat.url", "")
    site.type("nodeagent push demo")


def test_followed_logs_begin_as_other_logs_and_go_on_without_a_gap(site: Site) -> None:
    file = site.laptop.home / "followed"
    logs = "nodeagent logs demo --unit docker --lines 10000"
    site.laptop.must(f"{logs} >earlier")
    earlier = (site.laptop.home / "earlier").read_text("utf-8")
    site.laptop.must(f"touch followed; setsid {logs} --follow >followed 2>&1 & echo $! >pid")
    try:
        wait_until(lambda: file.read_text("utf-8").startswith(earlier), 60, "the earlier lines")
        site.machines["worker1"].sh("systemctl reload docker")

        def has_all_lines() -> bool:
            same = site.laptop.type(f"cmp <({logs} | sort) <(sort followed)") == "exit 0"
            return same and file.read_text("utf-8") != earlier

        wait_until(has_all_lines, 60, "the later lines")
    finally:
        site.laptop.must("kill -- -$(cat pid)")


def fix_on(screen: Screen) -> str:
    """Return the lines of the first fix as they would be pasted, without those around them."""
    text = "\n".join(screen.lines).partition(" fix: ")[2]
    return re.split(r"\n +(?:\(|look: |more: )", re.sub(r"^ as root on .*", "", text))[0]


def test_diagnose_a_task_on_another_node_and_paste_the_fix(site: Site) -> None:
    server, worker = site.machines.values()
    archive = site.laptop.lab.serve(images.box_archive(), "box.tar")
    worker.sh(f"curl -sSf {archive} | docker load")
    site.type("nodeagent status demo")
    server.sh(
        "docker service create --quiet --detach --no-resolve-image --init --name shop_postgres "
        f"--constraint node.hostname==worker1 {cluster.BOX_IMAGE} {FILLS_SHM}"
    )
    log = "docker ps -q | xargs -r docker logs 2>&1 || :"
    # While a new node is coming up, its faults do not count.
    wait_until(lambda: "BROKEN" in worker.sh("nodeagent diagnose || :"), 240, "a full /dev/shm", 5)
    assert "diagnose demo SERVICE" in site.type("nodeagent diagnose demo", Exit.BLOCKED).words
    screen = site.type("nodeagent diagnose demo shop_postgres", Exit.BLOCKED)
    assert "\\\n" in fix_on(screen)
    server.sh(fix_on(screen))
    wait_until(lambda: "70+0 records out" in worker.sh(log), 90, "a larger /dev/shm")
    site.type("nodeagent diagnose demo shop_postgres --wait --timeout 60")
    server.sh("docker service rm shop_postgres")
    wait_until(lambda: not worker.sh("docker ps -q"), 90, "the end of the task")


@pytest.mark.parametrize("node", ADDRESSES)
def test_a_drained_node_is_reported_once(node: str, site: Site) -> None:
    assert "sudo" not in site.type(f"nodeagent drain demo {node}").words
    worker = site.machines["worker1"]
    wait_until(lambda: node in worker.sh("nodeagent diagnose --only use.aside || :"), 90, node)
    screen = site.type("nodeagent diagnose demo --only swarm.nodes --only use.aside || :")
    assert screen.words.count("fix:") == screen.words.count("more:") == 1
    site.type(f"nodeagent drain demo --back {node}")


def test_drain_and_remove(site: Site) -> None:
    server, worker = site.machines.values()
    site.type("nodeagent drain demo worker9", Exit.BLOCKED)
    site.type("nodeagent drain demo server1")
    server.sh(
        "docker service create --quiet --detach --no-resolve-image --init --name shop_db "
        f"--mount source=shop_data,target=/data {cluster.BOX_IMAGE} sleep 99999"
    )
    wait_until(lambda: worker.sh("docker ps -q"), 90, "the task")
    site.type("nodeagent drain demo --back server1")
    site.type("nodeagent drain demo worker1", Exit.BLOCKED)
    site.type("nodeagent remove demo worker1", Exit.BLOCKED)
    server.sh("docker service rm shop_db")
    remove = "docker volume rm shop_data"
    wait_until(lambda: "shop_data" in worker.sh(remove, check=False), 90, "its volume's removal")
    wait_forgotten(server, "worker1", "shop_data")
    site.type("nodeagent remove demo server1", Exit.BLOCKED)
    site.type("nodeagent remove demo worker1", Exit.BLOCKED, answer="n")
    site.type("nodeagent remove demo worker1", answer="y")


def test_uninstall(site: Site) -> None:
    screen = site.type("nodeagent uninstall demo --plan")
    assert "A last backup of the cluster is saved in demo/backups" in screen.words
    assert "saved as demo/backups/demo-" in site.type("nodeagent uninstall demo --yes").words


def test_a_blocked_bootstrap_names_the_file_to_edit(site: Site) -> None:
    settings = yaml.safe_dump({"consul": cluster.cluster_file(site.laptop.lab)["consul"]})
    mistake = "engine: {options: {bridge: no-such-bridge}}\n"
    site.write("shop/cluster.yaml", settings + mistake)
    bootstrap = "nodeagent bootstrap shop list.txt --open --program nodeagent.pyz"
    screen = site.type(bootstrap, Exit.WAITING)
    assert "edit engine in shop/cluster.yaml" in screen.words
    assert "edit shop/cluster.yaml and run this again" in screen.words
    written = (site.laptop.home / "shop/cluster.yaml").read_text("utf-8")
    site.write("shop/cluster.yaml", written.replace(mistake, ""))
    assert "will start over" in site.type(bootstrap, answer="y").words
    site.type("nodeagent status shop --wait --timeout 60")
