"""The production recipe and examples/production, as they are printed, on three machines.

The recipe for a second site is tested here, too, because it needs this proxy and a CA.

What differs: the images are stand-ins (standin_images.py), Pebble is the CA, Consul's image comes
from an archive, and alerts and backups go to servers of the lab's.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import NFTABLES
from tests.lab.rig import host, images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine, is_listening_on
from tests.lab.rig.pages import printed
from tests.lab.scenarios import volumes
from tests.lab.standins import pebble, standin_images
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Background, Laptop

pytestmark = pytest.mark.in_order

PAGE = "recipes.md#a-production-cluster"
EXAMPLE = cluster.PROJECT / "examples/production"
PUBLIC = {f"server{number}": f"192.0.2.{10 + number}" for number in (1, 2, 3)}
DOMAIN, SECOND_DOMAIN = "www.example.com", "blog.example.com"
AWAY_PORT, ALERTS_PORT = 8081, 8082
TIMEOUT_S = 420  # an order that fails is made again by Caddy after 1, 3 and 5 minutes
#: It keeps what is posted to it in the file that is its argument, a line for each request.
WEBHOOK = f"""
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open(sys.argv[1], "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])).strip() + b"\\n")
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("{GATEWAY}", {ALERTS_PORT}), Handler).serve_forever()
"""


@dataclass(frozen=True)
class Site:
    """The example when it has been deployed."""

    laptop: Laptop
    servers: dict[str, Machine]

    def curl(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Ask from outside the cluster."""
        return self.laptop.lab.run("curl", "-sS", "--max-time", "20", *arguments, check=False)

    def https(self, server: str, path: str, *options: str, domain: str = DOMAIN) -> str | Waiting:
        """What the application answers its administrator through the proxy on this server."""
        home = self.laptop.home
        password = (home / "prod/admin_password").read_text("ascii").strip()
        answer = self.curl(
            *("--fail", "--cacert", home / "root.crt", "--user", f"admin:{password}"),
            *("--resolve", f"{domain}:443:{PUBLIC[server]}", *options, f"https://{domain}{path}"),
        )
        return Waiting(answer.stderr) if answer.returncode else answer.stdout

    def wait_https(self, server: str, path: str, domain: str = DOMAIN) -> str:
        what = f"{domain}{path} by {server}"
        return wait_until(lambda: self.https(server, path, domain=domain), TIMEOUT_S, what)

    def node_of(self, service: str) -> Machine:
        """The server that runs the service's only task."""
        running = f"docker service ps -f desired-state=running --format {{{{.Node}}}} {service}"
        return self.servers[self.servers["server1"].sh(running).strip()]

    def prometheus(self, path: str, *options: str) -> Any:
        """The data of an answer of its API, through the page's tunnel."""

        def data() -> Any:
            answer = self.curl("--fail", *options, f"http://localhost:9090/api/v1/{path}")
            return Waiting(answer.stderr) if answer.returncode else json.loads(answer.stdout)

        return wait_until(data, TIMEOUT_S, "Prometheus")["data"]

    def wait_instances(self, query: str, count: int) -> None:
        """Return when a query has results for so many nodes."""

        def has_them() -> bool | Waiting:
            rows = self.prometheus("query", "--data-urlencode", f"query={query}")["result"]
            return len({row["metric"]["instance"] for row in rows}) == count or Waiting(rows)

        wait_until(has_them, TIMEOUT_S, query)


def start_outside(stack: contextlib.ExitStack, lab: Lab, home: Path) -> None:
    """Start what is around the cluster: firewall, DNS, CA, and who gets backups and alerts."""
    host.prepare(packages={"rclone": "/usr/bin/rclone"})
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    stack.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
    # The firewall closes only the port that bootstrap tries: the others are left to `ports`.
    firewall = ("OUTPUT", "-d", "192.0.2.0/24", "-p", "tcp", "--dport", "2377", "-j", "DROP")
    lab.run("iptables", "--append", *firewall)
    stack.callback(lab.run, "iptables", "--delete", *firewall)
    # The CA always asks the same proxy, so the two others depend on being passed their challenges.
    lab.dns(a={DOMAIN: [PUBLIC["server1"]], SECOND_DOMAIN: [PUBLIC["server1"]]})
    stack.callback(lab.dns)

    def start(name: str, port: int, *command: str | Path) -> None:
        lab.start(name, *command, listens=lambda pid: is_listening_on(pid, "tcp", port))
        stack.callback(lab.stop, name)

    stack.enter_context(pebble.started(lab, home))
    (home / "away").mkdir()
    rest = ("rclone", "serve", "restic", f"--addr={GATEWAY}:{AWAY_PORT}", "--config=/dev/null")
    start("away", AWAY_PORT, *rest, "--user=prod", "--pass=hush-hush", home / "away")
    (home / "restic.env").write_text("RESTIC_REST_USERNAME=prod\nRESTIC_REST_PASSWORD=hush-hush\n")
    (home / "alerts").touch()
    start("alerts", ALERTS_PORT, "python3", "-c", WEBHOOK, home / "alerts")


def equip(home: Path) -> str:
    """Give the laptop the example and the programs that the page uses; return its SSH key."""
    key = make_laptop(home)
    (home / "examples").symlink_to(EXAMPLE.parent)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    (home / "bin/docker").symlink_to(images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker")
    return key


def boot_servers(stack: contextlib.ExitStack, lab: Lab, key: str) -> dict[str, Machine]:
    """Boot plain machines, with a source of packages, and with the images that they would pull."""
    services = yaml.safe_load((EXAMPLE / "stack.yaml").read_text("utf-8"))["services"]
    trusted = pebble.certificate()
    archives = [standin_images.archive(each["image"], trusted) for each in services.values()]
    urls = " ".join(lab.serve(archive) for archive in archives)
    packages = lab.serve(images.repository((*volumes.PACKAGES, *NFTABLES), "trixie"), "packages")
    servers = {}
    for name, address in PUBLIC.items():
        servers[name] = lab.machine(name, address=cluster.SERVERS[name])
        stack.callback(servers[name].destroy)
        let_in(servers[name], address, key)
        servers[name].write("/etc/apt/sources.list", f"deb [trusted=yes] {packages} ./\n")
        servers[name].boot()
    for server in servers.values():
        server.wait_booted(TIMEOUT_S)
    cluster.on_all([*servers.values()], f"for url in {urls}; do curl -sSf $url | docker load; done")
    return servers


def edit(file: Path, old: str, new: str) -> None:
    text = file.read_text("utf-8")
    assert text.count(old) == 1, old
    file.write_text(text.replace(old, new), "utf-8")


def deploy(stack: contextlib.ExitStack, lab: Lab, home: Path) -> Site:
    """Follow the page as far as its stack is deployed and its tunnel is open."""
    key = equip(home)
    start_outside(stack, lab, home)
    servers = boot_servers(stack, lab, key)
    laptop = Laptop(lab, home, {"DOCKER_CONFIG": str(home / "docker")}, "set -e\n")
    laptop.must(printed(PAGE, "cp -r"))

    prod, consul = home / "prod", images.consul_archive()
    source = f"\n  archive: {lab.serve(consul, 'consul.tar')}\n  sha256: {cluster.digest(consul)}"
    edit(prod / "cluster.yaml", "hashicorp/consul:2.1.1", images.CONSUL_IMAGE + source)
    away = f"rest:http://{GATEWAY}:{AWAY_PORT}"
    edit(prod / "cluster.yaml", "s3:https://s3.example.com/bucket", away)
    edit(prod / "Caddyfile", "https://acme-v02.api.letsencrypt.org/directory", pebble.DIRECTORY)
    edit(prod / "alertmanager.yml", "https://alerts.example.com", f"http://{GATEWAY}:{ALERTS_PORT}")

    assert "All 3 nodes are ready" in laptop.must(printed(PAGE, "nodeagent bootstrap"))
    said = laptop.must(printed(PAGE, "nodeagent deploy"))
    site = Site(laptop, servers)
    assert f"site_database will be on {site.node_of('site_db').name}" in said
    second_terminal = Laptop(lab, home, laptop.environment)  # `set -e` would lose its exit code
    tunnel = Background.start(second_terminal, "tunnel", printed(PAGE, "nodeagent tunnel").strip())
    stack.callback(tunnel.interrupt)
    tunnel.wait_for("Forwarding")
    return site


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield deploy(stack, lab, tmp_path_factory.mktemp("laptop"))


def test_each_server_answers_with_a_certificate_that_verifies(site: Site) -> None:
    for name, server in site.servers.items():
        assert json.loads(site.wait_https(name, "/v1/me"))["username"] == "admin"
        plain = ("--resolve", f"{DOMAIN}:80:{PUBLIC[name]}", f"http://{DOMAIN}/feeds")
        assert site.curl("--write-out", "%{redirect_url}", *plain).stdout == (
            f"https://{DOMAIN}/feeds"
        )
        log = server.sh("docker logs $(docker ps --quiet --filter name=site_proxy) 2>&1")
        assert '"remote_ip":"192.0.2.1"' in log, "the proxy sees its client's address"


def test_prometheus_has_every_node_and_the_rules(site: Site) -> None:
    for query in (
        "up == 1",
        'nodeagent_state{state="ready"} == 1',
        "nodeagent_certificate_expiry_timestamp_seconds > time()",
        "node_filesystem_avail_bytes / node_filesystem_size_bytes",
    ):
        site.wait_instances(query, len(PUBLIC))
    [written] = yaml.safe_load((EXAMPLE / "alerts.yml").read_text("utf-8"))["groups"]

    def are_evaluated() -> bool | Waiting:
        [group] = site.prometheus("rules")["groups"]
        health = {rule["name"]: rule["health"] for rule in group["rules"]}
        return health == {rule["alert"]: "ok" for rule in written["rules"]} or Waiting(health)

    wait_until(are_evaluated, TIMEOUT_S, "the rules")


@pytest.mark.parametrize("port", [9090, 9100])
def test_monitoring_is_closed_to_a_stranger(site: Site, port: int) -> None:
    site.wait_instances("up == 1", len(PUBLIC))
    node = site.node_of("site_prometheus")
    other = next(server for server in site.servers.values() if server is not node)
    other.run("curl", "-sSf", "--output", "/dev/null", f"http://{node.address}:{port}/metrics")
    answer = site.curl("--connect-timeout", "3", f"http://{PUBLIC[node.name]}:{port}/metrics")
    assert answer.returncode == 28, answer.stderr  # a time-out


def test_the_application_is_updated_without_a_failed_request(site: Site) -> None:
    site.wait_https("server3", "/healthcheck")
    tasks = "docker service ps --quiet --filter desired-state=running site_app"
    before = site.servers["server1"].sh(tasks).split()
    edit(site.laptop.home / "prod/stack.yaml", "memory: 256M", "memory: 300M")
    answers = []
    with ThreadPoolExecutor(1) as pool:
        updated = pool.submit(site.laptop.must, printed(PAGE, "nodeagent deploy"))
        while not updated.done():
            answers.append(site.https("server3", "/healthcheck"))
    updated.result()
    assert set(before).isdisjoint(site.servers["server1"].sh(tasks).split())
    assert len(answers) > 10
    assert [answer for answer in answers if answer != "OK"] == []


def add_row(site: Site, title: str) -> None:
    """Have the application write to its database."""
    site.wait_https("server2", "/healthcheck")
    answer = site.https("server2", "/v1/categories", "--data", json.dumps({"title": title}))
    assert isinstance(answer, str), answer


def test_the_database_comes_back_from_its_backup(site: Site) -> None:
    add_row(site, "written before the backup")
    site.laptop.must(printed(PAGE, "--now"))
    site.wait_instances("time() - nodeagent_backup_sent_timestamp_seconds < 600", len(PUBLIC))
    site.wait_instances("nodeagent_volume_backup_timestamp_seconds > 0", len(PUBLIC))
    assert "are not backed up" not in site.laptop.must("nodeagent backup prod")
    add_row(site, "written after the backup")
    site.laptop.must("nodeagent restore prod site_db")
    categories = site.wait_https("server1", "/v1/categories")
    assert "written before the backup" in categories
    assert "written after the backup" not in categories


def test_the_operator_is_told_of_an_agent_that_has_stopped(site: Site) -> None:
    site.wait_instances("nodeagent_state", len(PUBLIC))
    received = site.laptop.home / "alerts"
    assert received.read_text("utf-8") == "", "nothing was wrong so far"
    server = site.servers["server3"]
    server.sh(f"systemctl stop nodeagent; touch --date '-3 min' {paths.METRICS}")  # saves the wait
    try:
        wait_until(lambda: received.read_text("utf-8").endswith("\n"), TIMEOUT_S, "an alert")
    finally:
        server.sh("systemctl start nodeagent")
    [alert] = json.loads(received.read_text("utf-8").splitlines()[0])["alerts"]
    assert alert["status"] == "firing"
    assert alert["annotations"]["summary"].startswith("nodeagent on server3.node.consul")


def test_a_second_site_is_served_by_every_proxy(site: Site) -> None:
    (site.laptop.home / "blog.yaml").write_text(printed("recipes.md", "# blog.yaml"))
    site.laptop.must(printed("recipes.md", "import site"))
    for name in site.servers:
        assert site.wait_https(name, "/", SECOND_DOMAIN).strip() == "My blog"
        assert json.loads(site.wait_https(name, "/v1/me"))["username"] == "admin"


def test_a_row_survives_a_reboot_of_the_databases_node(site: Site) -> None:
    add_row(site, "written before the reboot")
    cluster.wait_ready(site.servers.values())
    server = site.node_of("site_db")
    certificates = "cat /var/lib/docker/volumes/site_certificates/_data/caddy/*/*/*/*.crt"
    before = server.sh(certificates)
    server.reboot(TIMEOUT_S)
    assert "written before the reboot" in site.wait_https(server.name, "/v1/categories")
    assert server.sh(certificates) == before, "the proxy has not ordered another"
    site.wait_instances("up == 1", len(PUBLIC))
