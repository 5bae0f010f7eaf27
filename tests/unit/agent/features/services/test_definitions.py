"""Which services a container gets in Consul, by the rules of Registrator's manual."""

from __future__ import annotations

import urllib.parse
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.features.services.definitions import (
    ENDLESS_TTL,
    PublishedService,
    derive_services,
)
from nodeagent.machine.docker.containers import PublishedPort, RunningContainer

REDIS = RunningContainer(
    id="4f5a",
    name="redis.0",
    image="progrium/redis",
    pid=1,
    ports=(PublishedPort(6379, "tcp", "", 10000),),
)
NGINX = replace(
    REDIS,
    name="nginx.0",
    image="progrium/nginx:1.27",
    ports=(PublishedPort(443, "tcp", "", 4443), PublishedPort(80, "tcp", "", 8000)),
)


def found(container: RunningContainer) -> list[PublishedService]:
    return list(derive_services(container, "10.10.0.21").services)


def names_and_ports(container: RunningContainer) -> dict[str, int]:
    return {service.name: service.definition["Port"] for service in found(container)}


def with_settings(container: RunningContainer, **variables: str) -> RunningContainer:
    return replace(container, variables=tuple(variables.items()))


def test_the_examples_of_the_manual_give_the_services_that_it_names() -> None:
    [redis] = found(REDIS)
    assert (redis.id, redis.endpoint) == ("nodeagent:container:redis.0:6379", "10.10.0.21:10000")
    assert redis.definition["Tags"] == []
    assert names_and_ports(REDIS) == {"redis": 10000}

    labels = (("SERVICE_NAME", "db"), ("SERVICE_REGION", "us2"), ("SERVICE_TAGS", "master,backups"))
    [db] = found(replace(REDIS, labels=labels))
    assert (db.name, db.definition["Tags"]) == ("db", ["master", "backups"])
    assert db.definition["Meta"]["region"] == "us2"
    [escaped] = found(with_settings(REDIS, SERVICE_TAGS="/(;\\,:-_)/"))
    assert escaped.definition["Tags"] == ["/(;,:-_)/"]

    assert names_and_ports(NGINX) == {"nginx-443": 4443, "nginx-80": 8000}
    named = with_settings(NGINX, SERVICE_443_NAME="https", SERVICE_80_NAME="http", SERVICE_TAGS="w")
    assert names_and_ports(named) == {"https": 4443, "http": 8000}
    assert [service.definition["Tags"] for service in found(named)] == [["w"], ["w"]]
    assert names_and_ports(with_settings(NGINX, SERVICE_NAME="web")) == {
        "web-443": 4443,
        "web-80": 8000,
    }


def test_a_service_or_a_port_can_be_left_out() -> None:
    assert found(with_settings(REDIS, SERVICE_IGNORE="true")) == []
    assert names_and_ports(with_settings(NGINX, SERVICE_443_IGNORE="true")) == {"nginx-80": 8000}


def test_a_task_has_the_name_of_its_service() -> None:
    task = replace(REDIS, service="shop_db", slot="2", image="redis:7@sha256:4f5a")
    [service] = found(task)
    assert service.name == "shop-db"
    meta = service.definition["Meta"]
    assert (meta["image"], meta["swarm_service"], meta["swarm_slot"]) == ("redis:7", "shop_db", "2")


@pytest.mark.parametrize("name", ["consul", "nodeagent", "docker-engine", "Swarm-Manager"])
def test_no_container_takes_a_name_of_the_clusters_own(name: str) -> None:
    assert found(with_settings(REDIS, SERVICE_NAME=name)) == []
    assert found(replace(REDIS, image=f"hashicorp/{name}:1")) == []


def test_other_environment_variables_are_not_published() -> None:
    """Everybody can read Consul's catalogue, and a variable can have any name."""
    variables = {"SERVICE_PASSWORD": "4f5a", "SERVICE_80_KEY": "4f5a", "PATH": "/bin"}
    assert "4f5a" not in str(found(with_settings(NGINX, **variables)))


@pytest.mark.parametrize(
    ("settings", "check"),
    [
        (
            {"SERVICE_CHECK_HTTP": "/health", "SERVICE_CHECK_TIMEOUT": "1s"},
            {
                "HTTP": "http://10.10.0.21:10000/health",
                "Method": "GET",
                "OutputMaxSize": 1,
                "Interval": "10s",
                "Timeout": "1s",
            },
        ),
        (
            {
                "SERVICE_6379_CHECK_HTTPS": "/",
                "SERVICE_6379_CHECK_HTTPS_METHOD": "HEAD",
                "SERVICE_6379_CHECK_INTERVAL": "15s",
                "SERVICE_CHECK_INITIAL_STATUS": "passing",
            },
            {
                "HTTP": "https://10.10.0.21:10000/",
                "Method": "HEAD",
                "OutputMaxSize": 1,
                "TLSSkipVerify": True,
                "Interval": "15s",
                "Status": "passing",
            },
        ),
        ({"SERVICE_CHECK_TCP": "true"}, {"TCP": "10.10.0.21:10000", "Interval": "10s"}),
        ({"SERVICE_CHECK_TTL": "30s"}, {"TTL": "30s"}),
        (
            {"SERVICE_CHECK_GRPC": "true", "SERVICE_CHECK_GRPC_USE_TLS": "true"},
            {
                "GRPC": "10.10.0.21:10000",
                "GRPCUseTLS": True,
                "TLSSkipVerify": False,
                "Interval": "10s",
            },
        ),
    ],
)
def test_a_check_that_the_owner_asked_for_is_the_only_one(
    settings: dict[str, str], check: dict[str, Any]
) -> None:
    [service] = found(with_settings(replace(REDIS, health="unhealthy"), **settings))
    assert service.registration(7, is_open=True)["Checks"] == [check]
    assert not service.is_probed


def warnings(container: RunningContainer) -> str:
    return "\n".join(map(": ".join, derive_services(container, "10.10.0.21").warnings))


@pytest.mark.parametrize(
    "name",
    ["shop//web", "shop/web", "..", ".", "a b", "a\nb", "\x1b[2J", "büro", "\ud800", "x" * 64],
)
def test_an_invalid_name_is_left_out_and_reported(name: str) -> None:
    named = with_settings(NGINX, SERVICE_443_NAME=name, SERVICE_80_NAME="web")
    assert names_and_ports(named) == {"web": 8000}
    [warning] = warnings(named).splitlines()
    assert warning.startswith("port 443 of nginx.0 is not in Consul: its name must consist of")
    assert "SERVICE_443_NAME" in warning
    assert warning.isprintable()


def test_a_name_is_as_long_as_dns_takes_it_with_its_port() -> None:
    assert names_and_ports(replace(REDIS, service="x" * 63)) == {"x" * 63: 10000}
    long_name = replace(NGINX, service="x" * 60)
    assert names_and_ports(long_name) == {f"{'x' * 60}-80": 8000}
    assert warnings(long_name).startswith("port 443 of nginx.0 is not in Consul")


@pytest.mark.parametrize(
    ("settings", "wrong"),
    [
        ({"CHECK_HTTP": "@192.0.2.1/"}, "CHECK_HTTP"),
        ({"CHECK_HTTP": ".example.com/"}, "CHECK_HTTP"),
        ({"CHECK_HTTPS": "0/"}, "CHECK_HTTPS"),
        ({"CHECK_HTTP": "health"}, "CHECK_HTTP"),
        ({"CHECK_HTTP": "/a b"}, "CHECK_HTTP"),
        ({"CHECK_HTTP": "/a\r\nX: y"}, "CHECK_HTTP"),
        ({"CHECK_HTTP": "/%zz"}, "CHECK_HTTP"),
        ({"CHECK_HTTP": "/" + "a" * 2000}, "CHECK_HTTP"),
        ({"CHECK_HTTP": "/", "CHECK_HTTP_METHOD": "PUT"}, "CHECK_HTTP_METHOD"),
        ({"CHECK_HTTP": "/", "CHECK_INTERVAL": "10"}, "CHECK_INTERVAL"),
        ({"CHECK_TCP": "yes", "CHECK_INTERVAL": "0s"}, "CHECK_INTERVAL"),
        ({"CHECK_TCP": "yes", "CHECK_INTERVAL": "-5s"}, "CHECK_INTERVAL"),
        ({"CHECK_GRPC": "yes", "CHECK_TIMEOUT": "9999999h"}, "CHECK_TIMEOUT"),
        ({"CHECK_TTL": "soon"}, "CHECK_TTL"),
        ({"CHECK_TCP": "yes", "CHECK_INITIAL_STATUS": "fine"}, "CHECK_INITIAL_STATUS"),
    ],
)
def test_an_invalid_check_is_left_out_and_reported(settings: dict[str, str], wrong: str) -> None:
    """The service stays, with the check that its port is open."""
    variables = {f"SERVICE_{name}": value for name, value in settings.items()}
    asking = with_settings(REDIS, **variables)
    [service] = found(asking)
    [port] = service.registration(7, is_open=True)["Checks"]
    assert port["TCP"] == "10.10.0.21:10000"
    assert f"without the check that it asks for: SERVICE_{wrong} has to be" in warnings(asking)


@pytest.mark.parametrize("path", ["/", "/@192.0.2.1/", "//192.0.2.1/", "/a?b=http://c#d", "/%41"])
def test_whatever_the_path_is_the_container_is_asked(path: str) -> None:
    [service] = found(with_settings(REDIS, SERVICE_CHECK_HTTP=path))
    url = urllib.parse.urlsplit(service.definition["Checks"][0]["HTTP"])
    assert url.netloc == service.endpoint


@pytest.mark.parametrize("time", ["1s", "1.5s", "300ms", "1h15m30s", "8760h"])
def test_times_are_those_of_consul(time: str) -> None:
    [service] = found(with_settings(REDIS, SERVICE_CHECK_TTL=time))
    assert service.definition["Checks"] == [{"TTL": time}]


def test_no_more_tags_and_metadata_than_consul_and_its_readers_take() -> None:
    labels = {"SERVICE_TEAM": "ü" * 300, "SERVICE_TAGS": f"blue,{'x' * 513},a\nb,two words"}
    tagged = replace(REDIS, labels=tuple(labels.items()))
    [service] = found(tagged)
    assert service.definition["Meta"]["team"] == "ü" * 256
    assert service.definition["Tags"] == ["blue", "two words"]
    assert "without some of its tags" in warnings(tagged)
    [many] = found(with_settings(REDIS, SERVICE_TAGS=",".join(map(str, range(99)))))
    assert many.definition["Tags"] == list(map(str, range(60)))


def test_the_healthcheck_of_a_container_counts() -> None:
    digests = set()
    for health, status in (("", ""), ("starting", "critical"), ("healthy", "passing")):
        [service] = found(replace(REDIS, health=health))
        digests.add(service.digest)
        *of_the_engine, port = service.registration(7, is_open=True)["Checks"]
        assert (port["TCP"], port["Status"]) == ("10.10.0.21:10000", "passing")
        check = {"Name": "HEALTHCHECK", "TTL": ENDLESS_TTL, "Status": status}
        assert of_the_engine == (
            [{**check, "CheckID": f"{service.id}:HEALTHCHECK:7"}] if status else []
        )
    assert len(digests) == 3, "a change of it is a reason to register it again"


def test_a_port_of_udp_is_distinguished_and_not_probed() -> None:
    ports = (PublishedPort(53, "tcp", "", 53), PublishedPort(53, "udp", "192.0.2.1", 5353))
    tcp, udp = found(replace(REDIS, ports=ports))
    assert tcp.id != udp.id
    assert udp.definition["Tags"] == ["udp"]
    assert udp.endpoint == "192.0.2.1:5353"
    assert udp.registration(7, is_open=False)["Checks"] == []
