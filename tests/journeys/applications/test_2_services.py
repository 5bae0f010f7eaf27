"""Containers are services in Consul from their start to their end."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers.discovery import (
    SERVER,
    SETTLE_S,
    passing,
    remove,
    remove_all,
    start,
    wait_listed,
)
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine


@pytest.fixture(autouse=True)
def cleared(pair: list[Machine]) -> Iterator[None]:
    """Leave nothing of a test that failed to the next one."""
    yield
    for machine in pair:
        remove_all(machine)


def test_all_nodes_list_the_services_that_run_on_any(pair: list[Machine]) -> None:
    endpoints = [start(machine, "web", 8080) for machine in pair]
    for machine in pair:
        wait_listed(machine, passing("web", *endpoints))
    shown = pair[0].run("nodeagent", "services").stdout
    assert shown.splitlines()[0].split()[:3] == ["ok", "web", endpoints[0]]
    records = pair[1].sh("dig +short SRV web.service.consul")
    assert {line.split()[2] for line in records.splitlines()} == {"8080"}
    assert len(records.splitlines()) == len(pair)
    for machine in pair:
        remove(machine, "web")
    wait_listed(pair[0], {})


def consul_says(machine: Machine, service: str) -> dict[str, Any]:
    """The only instance of a service in Consul's catalogue, once it is there."""

    def instances() -> list[dict[str, Any]]:
        return list(json.loads(cluster.ask_consul(machine, f"health/service/{service}")))

    [instance] = wait_until(instances, SETTLE_S, f"the service {service}")
    return instance


def test_variables_and_labels_set_names_tags_and_metadata(pair: list[Machine]) -> None:
    server, worker = pair
    worker.sh(f"docker tag {cluster.BOX_IMAGE} example.com/team/my_shop:1")
    for options in (
        "-p 8080:80 -p 8443:443 -p 8081:81 -e SERVICE_81_NAME=admin -e SERVICE_TAGS=a,b "
        "-e SERVICE_PASSWORD=hush -l SERVICE_TEAM=red",
        "-p 127.0.0.1:8082:80 -e SERVICE_NAME=inner",
        "-p 8083:80 -e SERVICE_NAME=ignored -l SERVICE_IGNORE=yes",
        "-p 8084:80 -e SERVICE_NAME=swarm-manager",
        "-p 8085:80 -l SERVICE_NAME=v1.api_x -e SERVICE_ID=own -e SERVICE_CHECK_CMD=false",
    ):
        serve = "for port in 81 443; do httpd -p $port; done; httpd -f -p 80"
        worker.sh(f"docker run --detach {options} example.com/team/my_shop:1 sh -c '{serve}'")
    ports = {"my-shop-80": 8080, "my-shop-443": 8443, "admin": 8081, "v1.api_x": 8085}
    expected = {name: [(f"{worker.address}:{port}", "passing")] for name, port in ports.items()}
    wait_listed(server, expected)
    assert server.sh("dig +short SRV a.admin.service.consul").split()[2] == "8081"
    assert server.sh("dig +short swarm-manager.service.consul") == server.address
    admin = consul_says(server, "admin")["Service"]
    assert (admin["Tags"], admin["Meta"]["team"]) == (["a", "b"], "red")
    assert "hush" not in json.dumps(admin)
    assert consul_says(server, "v1.api_x")["Service"]["ID"] != "own"


#: Servers that speak what checks ask for, run by the machine's own Python in a container.
WITH_PYTHON = "-v /usr:/usr -v /usr/lib:/lib -v /usr/lib64:/lib64 -v /root/keys.pem:/keys.pem"
HTTPS = """
import http.server, ssl
server = http.server.HTTPServer(("", 80), http.server.SimpleHTTPRequestHandler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/keys.pem")
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""
#: containerd has the health service of gRPC, at a socket.
GRPC = """
import asyncio
async def copy(reader, writer):
    while data := await reader.read(4096):
        writer.write(data)
    writer.close()
async def pass_on(reader, writer):
    answers, questions = await asyncio.open_unix_connection("/containerd.sock")
    await asyncio.gather(copy(reader, questions), copy(answers, writer))
async def main():
    await (await asyncio.start_server(pass_on, port=80)).serve_forever()
asyncio.run(main())
"""


def test_each_kind_of_check_passes_or_fails_as_its_service_answers(pair: list[Machine]) -> None:
    """Of each, one that is answered and one that is not."""
    server, worker = pair
    keys = "-newkey ed25519 -nodes -keyout /root/keys.pem -out /root/keys.pem"
    worker.sh(f"openssl req -x509 -subj /CN=shop.example {keys} 2>&1")
    volumes = f"{WITH_PYTHON} -v /run/containerd/containerd.sock:/containerd.sock".split()
    httpd, silent = ("httpd", "-f", "-p", "80", "-h", "/etc"), ("sleep", "9999")
    python = (*volumes, cluster.BOX_IMAGE, "/usr/bin/python3", "-c")
    containers = {
        "http": ("HTTP=/passwd", "passing", cluster.BOX_IMAGE, *httpd),
        "no-http": ("HTTP=/none", "critical", cluster.BOX_IMAGE, *httpd),
        "https": ("HTTPS=/", "passing", *python, HTTPS),
        "no-https": ("HTTPS=/", "critical", cluster.BOX_IMAGE, *httpd),
        "tcp": ("TCP=yes", "passing", cluster.BOX_IMAGE, *httpd),
        "no-tcp": ("TCP=yes", "critical", cluster.BOX_IMAGE, *silent),
        "grpc": ("GRPC=yes", "passing", *python, GRPC),
        "no-grpc": ("GRPC=yes", "critical", cluster.BOX_IMAGE, *httpd),
        "ttl": ("TTL=1h", "passing", cluster.BOX_IMAGE, *silent),
        "no-ttl": ("TTL=1s", "critical", cluster.BOX_IMAGE, *httpd),
    }
    expected = {}
    for port, (name, (check, state, *command)) in enumerate(containers.items(), 8100):
        at_first = "critical" if state == "passing" else "passing"
        settings = (check, "INTERVAL=1s", "TIMEOUT=3s", f"INITIAL_STATUS={at_first}")
        options = [f"--env=SERVICE_CHECK_{setting}" for setting in settings]
        options += [f"--env=SERVICE_NAME={name}", f"--publish={port}:80", f"--name={name}"]
        worker.run("docker", "run", "--detach", *options, *command)
        expected[name] = [(f"{worker.address}:{port}", state)]
    [check] = [each for each in consul_says(worker, "ttl")["Checks"] if each["ServiceID"]]
    assert check["Status"] == "critical"
    cluster.ask_consul(worker, f"agent/check/pass/{check['CheckID']}", "-X", "PUT")
    wait_listed(server, expected, 60)
    assert "root" not in json.dumps(consul_says(server, "http")["Checks"]), "a word of its answer"


def test_a_client_that_asks_first_meets_no_dead_task(pair: list[Machine]) -> None:
    """While a service of the Swarm is updated, task after task."""
    server = pair[0]
    server.run(
        *(
            "docker",
            "service",
            "create",
            "--quiet",
            "--no-resolve-image",
            "--name=shop_web",
            "--mode=global",
        ),
        *("--publish=published=8090,target=80,mode=host", "--update-parallelism=1"),
        *(cluster.BOX_IMAGE, "sh", "-c", SERVER),
        timeout_s=120,
    )
    endpoints = [f"{machine.address}:8090" for machine in pair]
    wait_listed(server, passing("shop-web", *endpoints), 60)
    server.sh(
        "nohup sh -c 'while [ ! -e /root/enough ]; do "
        "set -- $(dig +short SRV shop-web.service.consul | shuf -n 1); "
        '[ "$3" ] && { curl -sf -m 5 -o /dev/null http://$4:$3/passwd; echo $?; }; '
        "done' >/root/answers 2>&1 &"
    )
    update = ("docker", "service", "update", "--quiet", "--force", "shop_web")
    server.run(*update, timeout_s=240)
    wait_listed(server, passing("shop-web", *endpoints), 60)
    server.sh("touch /root/enough; docker service rm shop_web")
    answers = server.read("/root/answers").split()
    print(f"{len(answers)} requests during the update")
    assert len(answers) > 20
    assert set(answers) == {"0"}
    wait_listed(server, {}, 60)
