"""`nodeagent services`: what runs in the cluster, by Consul's catalogue."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.commands import services
from nodeagent.commands.services import CONSUL_API
from nodeagent.core.errors import HostError
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.expect import assert_golden


def instance(
    node: int,
    port: int,
    image: str = "",
    status: str = "passing",
    name: str = "",
    service: str = "web",
) -> dict[str, Any]:
    """One entry of /v1/health/service/NAME, without what nobody reads."""
    return {
        "Node": {"Node": name or f"worker{node}", "Address": f"10.10.0.{node}"},
        "Service": {
            "Service": service,
            "Address": "",
            "Port": port,
            "Meta": {"container": "c", "image": image},
        },
        "Checks": [{"Status": "passing"}, {"Status": status}],
    }


def probes(**services: list[dict[str, Any]]) -> FakeProbes:
    own = {"consul": [], "nodeagent": ["server"], "docker-engine": [], "swarm-manager": []}
    answers = {
        f"{CONSUL_API}/health/service/{name.replace('/', '%2F')}?stale": HttpResponse(
            200, {}, instances
        )
        for name, instances in services.items()
    }
    names = {**own, **{key: [] for key in services}}
    return FakeProbes(
        answers={
            f"{CONSUL_API}/catalog/services?stale": HttpResponse(200, {}, names),
            **answers,
        }
    )


def test_services_of_all_nodes_are_listed_in_one_table() -> None:
    listed = services.read(
        probes(
            **{
                "web": [
                    instance(22, 8080, "nginx:1.27", "critical"),
                    instance(21, 8080, "nginx:1.27"),
                ],
                "a-service-whose-name/is-longer-than-others": [
                    instance(
                        21,
                        65535,
                        "registry.example.com/team/an-image-with-a-long-name:1.2.3",
                        service="a-service-whose-name/is-longer-than-others",
                    )
                ],
                "db": [
                    instance(23, 5432, status="warning", name="worker23\x1b[2J", service="db"),
                    instance(24, 5432, service="DB"),
                ],
                "gone-meanwhile": [],
            }
        )
    )
    assert_fits(listed, "services.schema.json")
    text = services.format_table(listed, 80)
    assert max(map(len, text.splitlines())) <= 80
    assert_golden("services.txt", text)
    assert_golden("services.json", json.dumps(listed, indent=2) + "\n")


def test_a_cluster_without_services_says_so() -> None:
    listed = services.read(probes())
    assert_fits(listed, "services.schema.json")
    assert services.format_table(listed, 80).startswith("no container publishes a port")


@pytest.mark.parametrize("status", [301, 400])
def test_a_name_that_consul_cannot_be_asked_for_hides_no_other(status: int) -> None:
    """Root on any worker may register it."""
    name = "shop//web\x1b[2J"
    answers = probes(**{"web": [instance(21, 80)], name: []})
    refused = f"{CONSUL_API}/health/service/shop%2F%2Fweb%1B%5B2J?stale"
    answers.answers[refused] = HttpResponse(status, {}, "Moved Permanently")
    listed = services.read(answers)
    assert_fits(listed, "services.schema.json")
    assert services.format_table(listed, 80).splitlines() == [
        "  !!  shop//web[2J",
        "    Consul cannot look up this service name",
        "  ok  web           10.10.0.21:80  worker21",
    ]


def test_without_consul_there_is_no_answer() -> None:
    refusal = HttpResponse(500, {}, "No cluster leader")
    silent = probes()
    silent.answers[f"{CONSUL_API}/catalog/services?stale"] = refusal
    with pytest.raises(HostError, match="500 No cluster leader"):
        services.read(silent)
