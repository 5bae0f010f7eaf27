"""The facts about Consul, from recorded answers, files and logs."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose import checks, diagnose
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.spec.spec import Spec, parse
from tests.unit.diagnose.baseline.baseline.test_probes_since_baseline import stored
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.consul import CASES
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.fakes import make_spec

SOURCES: dict[str, FactSource[Any]] = {source.name: source for source in checks.SOURCES}
UNITS = ("systemctl", "show")
ENGINE_IS_UP = f"Id={paths.SYSTEM_ENGINE_UNIT}\nActiveState=active\n"
INSPECT = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:/containers/consul/json"
BASE = "http://127.0.0.1:8500"
STAT = "632 (con sul) {} 1 632 632 0 -1 4194560 1 0 0 0 40 2 0 0 20 0 13 0 99"
TOKENS = json.dumps({"recovery": "r-token", "token": "t-token"})


def read(name: str, probes: FakeProbes) -> Any:
    return SOURCES[name].read(Context(probes))


def ok(body: Any) -> HttpResponse:
    return HttpResponse(200, {}, body)


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.check}-{case.name}")
def test_no_check_crashes_on_the_facts_of_another_checks_case(case: Case) -> None:
    for result in diagnose.diagnose(facts_of(case)).results:
        assert result.finding is None or "this check crashed" not in result.finding.cause


def test_consuls_container_is_inspected_only_while_the_system_engine_runs() -> None:
    probes = FakeProbes(commands={UNITS: f"Id={paths.SYSTEM_ENGINE_UNIT}\nActiveState=inactive\n"})
    with pytest.raises(HostError, match="is not active"):
        read("consul.status", probes)


def test_consuls_container_is_lost_if_its_process_is_gone() -> None:
    state = {"Status": "running", "Pid": 632, "ExitCode": 0, "OOMKilled": False, "Error": ""}
    probes = FakeProbes(
        commands={UNITS: ENGINE_IS_UP},
        answers={INSPECT: ok({"State": state, "RestartCount": 0})},
        files={"/proc/632/stat": STAT.format("T")},
    )
    facts = read("consul.status", probes)
    assert facts["status"] == "running"
    del probes.files["/proc/632/stat"]
    assert read("consul.status", probes)["status"] == "lost"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (HttpResponse(404, {}, {}), {"kind": "container", "status": "absent"}),
        (HttpResponse(500, {}, {"message": "boom"}), {"kind": "container", "engine": "500: boom"}),
        (HttpResponse(503, {}, "full"), {"kind": "container", "engine": "503: full"}),
        ("timeout", {"kind": "container", "engine": "timeout"}),
    ],
)
def test_an_absent_consul_container_is_distinguished_from_a_failing_engine(
    answer: HttpResponse | str, expected: dict[str, str]
) -> None:
    probes = FakeProbes(commands={UNITS: ENGINE_IS_UP}, answers={INSPECT: answer})
    assert read("consul.status", probes) == expected


def line(text: str, second: int) -> str:
    return json.dumps({"log": f"{text}\n", "time": f"2026-11-24T02:32:{second:02}.075864602Z"})


def log_of(*lines: tuple[str, int], running: bool = True) -> Any:
    probes = FakeProbes()
    stored(probes, "consul", root=str(paths.SYSTEM_CONTAINERS.parent), Running=running)
    records = "\n".join(line(text, second) for text, second in lines)
    probes.files[f"{paths.SYSTEM_CONTAINERS}/consul/consul-json.log"] = '{"log": "torn\n' + records
    return read("consul.log", probes)


def test_consuls_log_has_each_problem_once_with_its_count_and_last_time() -> None:
    heard = (
        "[ERROR] agent.server.memberlist.lan: memberlist: failed to receive: No from=10.9.0.1:{}"
    )
    facts = log_of(
        ("==> Starting Consul agent...", 40),
        ("           Version: '1.8.7'", 40),
        ("    2026-11-24T02:32:40.123Z [WARN]  agent: bootstrap = true: do not enable", 40),
        ("    2026-11-24T02:32:40.123Z [INFO]  agent: Synced node info", 41),
        (f"    2026-11-24T02:32:42.1Z {heard.format(44028)}", 42),
        ("    2026-11-24T02:32:43.1Z [WARN]  agent: (LAN) couldn't join: error=\"1 error", 43),
        ("\t* Failed to join 10.9.0.3: No installed keys could decrypt the message", 43),
        (f"    2026-11-24T02:32:44.1Z {heard.format(44031)}", 44),
    )
    texts = [(entry["text"].rpartition(": ")[2], entry["count"]) for entry in facts["entries"]]
    assert texts == [
        ('error="1 error', 1),
        ("No installed keys could decrypt the message", 1),
        ("No from=10.9.0.1", 2),
    ]
    assert facts["entries"][-1]["at"] == facts["last"] == 1795487564.0
    assert facts["is_up"]


def test_consuls_log_has_the_error_with_which_it_exited() -> None:
    facts = log_of(
        ("==> failed to parse /consul/config/consul.json: 1 error occurred:", 40),
        ("\t* invalid config key retry_joinn", 40),
        running=False,
    )
    assert [entry["text"][:20] for entry in facts["entries"]] == [
        "==> failed to parse ",
        "* invalid config key",
    ]
    assert not facts["is_up"]


def test_consuls_log_is_read_from_the_journal_under_systemd() -> None:
    cluster = {"cluster": "demo", "role": "server", "servers": 1, "address": "eth1"}
    cluster |= {"join": ["10.10.0.11"], "consul": {"runtime": "binary"}}
    said = (
        "1795487561.250000 s1 consul[70]:     2026-11-24T02:32:41.250Z [WARN]  agent: odd\n"
        "1795487562.500000 s1 consul[70]: ==> failed to parse: x\n"
        "1795487563.000000 s1 systemd[1]: nodeagent-consul.service: Failed\n"
    )
    context = Context(
        FakeProbes(
            commands={
                UNITS: f"Id={paths.CONSUL_UNIT}\nActiveState=failed\nExecMainStatus=1\nMainPID=0\n",
                ("journalctl",): said,
            }
        )
    )
    context.__dict__["spec"] = parse(json.dumps(cluster), "node.yaml", Spec)
    facts = SOURCES["consul.log"].read(context)
    assert [entry["text"] for entry in facts["entries"]] == ["agent: odd", "==> failed to parse: x"]
    assert not facts["is_up"]
    status = SOURCES["consul.status"].read(context)
    assert (status["kind"], status["status"], status["exit_code"]) == ("unit", "failed", 1)


SELF = {
    "Config": {"NodeName": "s1", "Datacenter": "lab", "Server": True, "Version": "1.8.7"},
    "DebugConfig": {"BootstrapExpect": 3, "ACLMasterToken": "hidden"},
    "Member": {"Addr": "10.10.0.11"},
    "Stats": {
        "raft": {
            "state": "Follower",
            "latest_configuration": "[{Suffrage:Voter ID:a-1 Address:10.10.0.11:8300} "
            "{Suffrage:Nonvoter ID:a-2 Address:10.10.0.12:8300}]",
        }
    },
}
MEMBER = {"Name": "s2", "Addr": "10.10.0.12", "Status": 4, "Tags": {"role": "consul", "id": "a-2"}}


def test_consul_without_a_leader_gets_only_requests_that_need_none() -> None:
    probes = FakeProbes(
        files={
            str(paths.CONSUL_TOKENS): TOKENS,
            str(paths.VOTER_NAMES): '{"a-2": "s2"}',
        },
        answers={
            f"{BASE}/": ok("Consul Agent"),
            f"{BASE}/v1/agent/self": ok(SELF),
            f"{BASE}/v1/agent/members": ok([MEMBER]),
            f"{BASE}/v1/status/leader": ok(""),
            f"{BASE}/v1/status/peers": ok(["10.10.0.11:8300", "10.10.0.12:8300"]),
        },
    )
    facts = read("consul.agent", probes)
    assert facts["http"] == "ok"
    assert facts["leader"] == ""
    assert facts["names"] == {"10.10.0.12": "s2"}
    assert [row["is_voter"] for row in facts["self"]["raft"]] == [True, False]
    assert facts["members"][0]["status"] == "failed"
    assert read("consul.led", probes) == {}


def test_another_program_on_consuls_http_port_is_named() -> None:
    holder = {"protocol": "tcp", "address": "127.0.0.1", "port": 8500, "pid": 632, "program": "web"}
    probes = FakeProbes(
        answers={f"{BASE}/": ok("<html>It works!</html>")},
        listening_ports=[holder],
        files={"/proc/632/stat": STAT.format("S")},
    )
    facts = read("consul.agent", probes)
    assert (facts["http"], facts["listener"]["program"]) == ("foreign", "web")
    assert read("consul.agent", FakeProbes())["http"] == "refused"


def test_another_program_on_consuls_http_port_gets_no_token() -> None:
    @dataclass
    class Curious(FakeProbes):
        """A web server of somebody's, which keeps what it is sent."""

        got: list[str] = field(default_factory=list)

        def get(
            self, url: str, headers: Mapping[str, str] | None = None, timeout_s: float = 0.4
        ) -> HttpResponse:
            self.got.extend((headers or {}).values())
            return super().get(url, headers, timeout_s)

    page = ok("<html>It works!</html>")
    probes = Curious(
        answers={f"{BASE}/": page, f"{BASE}/v1/status/leader": page, f"{BASE}/v1/agent/self": page},
        files={str(paths.CONSUL_TOKENS): '{"token": "ours", "recovery": "ours, too"}'},
    )
    for source in ("consul.agent", "consul.led"):
        read(source, probes)
    assert probes.got == []


INGRESS = """\
*nat
:DOCKER-INGRESS - [0:0]
-A DOCKER -p tcp -m tcp --dport 8301 -j DNAT --to-destination 172.17.0.2:8301
-A DOCKER-INGRESS -p tcp -m tcp --dport 8300 -j DNAT --to-destination 172.18.0.2:8300
-A DOCKER-INGRESS -p tcp -m tcp --dport 9000 -j DNAT --to-destination 172.18.0.2:9000
-A DOCKER-INGRESS -j RETURN
"""
RULES: dict[tuple[str, ...], str] = {
    ("iptables-save",): INGRESS,
    ("nsenter",): '[{"addr_info": [{"local": "172.18.0.2"}]}]',
}
WEB = {"Spec": {"Name": "web"}, "Endpoint": {"Ports": [{"PublishedPort": 8300}]}}


@pytest.mark.parametrize(
    ("state", "answer", "name"),
    [
        pytest.param("active", ok([WEB]), "web", id="on-a-manager"),
        pytest.param("active", HttpResponse(503, {}, "no manager"), "", id="on-a-worker"),
        pytest.param("inactive", ok([WEB]), "", id="an-engine-that-is-down-is-not-asked"),
    ],
)
def test_a_service_that_publishes_a_port_of_consul_is_named(
    state: str, answer: HttpResponse, name: str
) -> None:
    probes = FakeProbes(
        answers={f"unix:{paths.ENGINE_SOCKET}:/services": answer},
        commands={UNITS: f"Id={paths.ENGINE_UNIT}\nActiveState={state}\n"},
    )
    assert read("consul.ingress", probes) == {}
    probes.commands |= RULES
    assert read("consul.ingress", probes) == {"8300": name}


def test_the_process_state_of_a_consul_that_hangs_is_read() -> None:
    holder = {
        "protocol": "tcp",
        "address": "127.0.0.1",
        "port": 8500,
        "pid": 632,
        "program": "consul",
    }
    stopped = {"/proc/632/stat": STAT.format("T")}
    probes = FakeProbes(answers={f"{BASE}/": "timeout"}, listening_ports=[holder], files=stopped)
    facts = read("consul.agent", probes)
    assert facts["http"] == "timeout"
    assert (facts["listener"]["state"], facts["listener"]["busy_percent"]) == ("T", 0)


@dataclass
class ConsulWithAcls(FakeProbes):
    """Consul with ACLs: it answers only requests that have a token."""

    def get(self, url: str, headers: Any = None, timeout_s: float = 0.4) -> HttpResponse:
        if "/v1/" in url and "status" not in url and "X-Consul-Token" not in (headers or {}):
            return HttpResponse(403, {}, "Permission denied")
        return super().get(url, headers, timeout_s)


@dataclass
class Busy(ConsulWithAcls):
    """It is too slow for one of the requests for its first page."""

    pages_until_late: int = 0

    def get(
        self, url: str, headers: Mapping[str, str] | None = None, timeout_s: float = 0.4
    ) -> HttpResponse:
        if url == f"{BASE}/":
            self.pages_until_late -= 1
            if self.pages_until_late == -1:
                raise HostError("ask", url, "timeout")
        return super().get(url, headers, timeout_s)


@pytest.mark.parametrize("pages_until_late", [0, 1])
def test_a_consul_that_was_slow_is_not_asked_without_a_token(pages_until_late: int) -> None:
    answers: dict[str, HttpResponse | str] = {
        f"{BASE}/": ok("Consul Agent"),
        f"{BASE}/v1/agent/self": ok(SELF),
        f"{BASE}/v1/agent/members": ok([]),
        f"{BASE}/v1/status/leader": ok("10.10.0.11:8300"),
        f"{BASE}/v1/status/peers": ok([]),
    }
    files = {str(paths.CONSUL_TOKENS): TOKENS}
    facts = read(
        "consul.agent", Busy(answers=answers, files=files, pages_until_late=pages_until_late)
    )
    assert set(facts["errors"].values()) <= {"timeout"}
    assert facts["leader"] == "10.10.0.11:8300"


def test_consuls_refusal_of_a_node_without_tokens_is_reported() -> None:
    answers: dict[str, HttpResponse | str] = {
        f"{BASE}/": ok("Consul Agent"),
        f"{BASE}/v1/agent/self": ok(SELF),
        f"{BASE}/v1/status/leader": ok("10.10.0.11:8300"),
        f"{BASE}/v1/acl/token/self": ok({"Policies": [{"Name": "p"}], "SecretID": "s3cr3t"}),
    }
    facts = read("consul.agent", ConsulWithAcls(answers=answers))
    assert facts["errors"]["self"] == "403 Permission denied"
    assert read("consul.led", ConsulWithAcls(answers=answers))["token"] == "403 Permission denied"
    facts = read(
        "consul.led", ConsulWithAcls(answers=answers, files={str(paths.CONSUL_TOKENS): TOKENS})
    )
    assert facts["token"] == ""
    assert "s3cr3t" not in json.dumps(facts)


def test_the_agents_own_services_are_read_with_their_health_checks() -> None:
    checks = {
        "service:nodeagent:x": {"ServiceID": "nodeagent:x", "Status": "critical", "Output": "o"}
    }
    meta = {"cluster": "demo", "version": "0.1.0", "swarm_node": "n"}
    node = {"Node": "s1", "Address": "10.10.0.11"}
    probes = FakeProbes(
        answers={
            f"{BASE}/": ok("Consul Agent"),
            f"{BASE}/v1/status/leader": ok("10.10.0.11:8300"),
            f"{BASE}/v1/acl/token/self": ok({}),
            f"{BASE}/v1/agent/services": ok({"nodeagent:x": {}, "web": {}}),
            f"{BASE}/v1/agent/checks": ok(checks),
            f"{BASE}/v1/catalog/service/nodeagent": ok(
                [
                    {**node, "ServiceID": "nodeagent:nodeagent", "ServiceMeta": meta},
                    {**node, "ServiceID": "somebody-elses", "ServiceMeta": {}},
                ]
            ),
        }
    )
    facts = read("consul.led", probes)
    assert facts["services"] == {"nodeagent:x": {"status": "critical", "output": "o"}}
    assert facts["nodes"] == [{"name": "s1", "cluster": "demo", "version": "0.1.0"}]


def test_servers_and_workers_read_the_swarms_id_from_consul() -> None:
    answers: dict[str, HttpResponse | str] = {
        f"{BASE}/": ok("Consul Agent"),
        f"{BASE}/v1/status/leader": ok("10.10.0.11:8300"),
        f"{BASE}/v1/kv/nodeagent/demo/swarm/state?raw": ok('{"swarm_id": "abc"}'),
    }
    with_acls = ConsulWithAcls(answers=answers, files={str(paths.CONSUL_TOKENS): TOKENS})
    context = Context(with_acls)
    context.__dict__["spec"] = make_spec()
    assert SOURCES["swarm.record"].read(context) == {"swarm_id": "abc"}
    with_acls.answers[f"{BASE}/v1/kv/docker/swarm/nodes?keys"] = ok(["docker/swarm/nodes/a:2376"])
    with_acls.answers[f"{BASE}/v1/kv/docker/swarm/leader?raw"] = "timeout"
    assert SOURCES["swarm.record"].read(context) == {"swarm_id": "abc"}
    with_acls.answers[f"{BASE}/v1/kv/docker/swarm/leader?raw"] = HttpResponse(404, {}, "")
    assert SOURCES["swarm.record"].read(context) == {
        "swarm_id": "abc",
        "registered": "a:2376",
        "primary": "",
    }
    with_acls.answers[f"{BASE}/v1/status/leader"] = ok("")
    assert SOURCES["swarm.record"].read(context) == {}


def test_autopilots_status_429_is_parsed_as_json() -> None:
    server = {"Name": "s2", "Healthy": False, "Voter": True, "SerfStatus": "failed"}
    health = {"Healthy": False, "FailureTolerance": 0, "Servers": [server]}
    answers: dict[str, HttpResponse | str] = {
        f"{BASE}/": ok("Consul Agent"),
        f"{BASE}/v1/operator/autopilot/health": HttpResponse(429, {}, json.dumps(health)),
    }
    context = Context(FakeProbes(answers=answers))
    assert query_consul(context, "operator/autopilot/health") == (health, "")


def test_facts_about_consuls_files_hold_no_key_or_token() -> None:
    config = {"encrypt": "a-secret", "retry_join": ["provider=x y=a-secret"]}
    files = {
        str(paths.CONSUL_CONFIG): json.dumps(config),
        str(paths.CONSUL_KEYS): '{"encrypt": "a-secret"}',
    }
    facts = read("consul.files", FakeProbes(files=files))
    assert facts["config"] == {"problem": ""}
    assert "a-secret" not in json.dumps(facts)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (None, "is not there"),
        ("", "is not JSON: "),
        ('{"a": 1,}', "is not JSON: "),
        ("[]", "is not a JSON object"),
    ],
)
def test_a_missing_or_invalid_consul_json_is_reported(text: str | None, problem: str) -> None:
    files = {} if text is None else {str(paths.CONSUL_CONFIG): text}
    assert problem in read("consul.files", FakeProbes(files=files))["config"]["problem"]


def test_consuls_dns_is_queried_at_its_configured_address() -> None:
    config = {"addresses": {"dns": "169.254.53.53"}, "ports": {"dns": 53}}
    facts = read(
        "consul.dns",
        FakeProbes(
            files={str(paths.CONSUL_CONFIG): json.dumps(config)},
            dns_answers={("consul.service.consul.", "SRV"): "1 1 8300 s1.node.lab.consul."},
        ),
    )
    assert facts["place"] == "169.254.53.53:53"
    assert facts["answer"].startswith("1 1 8300")


def test_systemd_is_asked_again_after_consul_has_refused() -> None:
    probes = FakeProbes(commands={("systemctl", "show", "--value"): "998000000\n"})
    assert read("consul.agent", probes)["unit_age_s"] == 2.0
