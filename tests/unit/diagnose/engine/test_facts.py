"""The facts about the Engine, from recorded outputs."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.checks import SOURCES
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import log_line_time, parse_daemon_json
from nodeagent.machine.docker import dockerd
from nodeagent.machine.probes.protocol import HttpResponse, Stat
from tests.unit.diagnose.baseline.baseline.test_probes_since_baseline import stored
from tests.unit.diagnose.probes import FakeProbes

SHOWN = """\
Id=docker.service
LoadState=loaded
ActiveState={state}
MainPID=687
"""
UNIT = """\
LoadState=loaded
ActiveState=active
FragmentPath=/lib/systemd/system/docker.service
DropInPaths=/etc/systemd/system/docker.service.d/nodeagent.conf
TriggeredBy=docker.socket nodeagent-engine-port.socket
Environment=
EnvironmentFiles=/etc/default/docker (ignore_errors=yes)
EnvironmentFiles=/etc/nodeagent/engine.env (ignore_errors=no)
ExecStart={ path=/usr/sbin/dockerd ; argv[]=/usr/sbin/dockerd -H fd:// \
--containerd=/run/containerd/containerd.sock $DOCKER_OPTS ; ignore_errors=no ; start_time=[n/a] }
"""
SOCKET = "unix:/run/docker.sock:"
DAEMON_JSON = "/etc/docker/daemon.json"
SAVED = """\
*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -j DOCKER
COMMIT
*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
COMMIT
"""


def read(name: str, probes: FakeProbes, state: str = "active") -> Any:
    """Return what a source says of a machine whose docker.service is in this state."""
    probes.commands.setdefault(("systemctl", "show", "-p"), SHOWN.format(state=state))
    source = next(source for source in SOURCES if source.name == name)
    value = source.read(Context(probes))
    assert json.loads(json.dumps(value)) == value
    return value


@pytest.mark.parametrize(
    ("text", "kind", "line", "column"),
    [
        ('{\n "a": 1,\n}', "comma", 2, 8),
        ('{"a": [1,\n\n]}', "comma", 1, 9),
        ("  <html>", "html", 1, 3),
        ("", "empty", 1, 1),
        ('{"a": 1 // b\n}', "syntax", 1, 9),
        ('{"a": 1', "syntax", 1, 8),
        ('{"a": 1 "b": 2}', "syntax", 1, 9),
        ("{“a”: 1}", "syntax", 1, 2),
        ('{"a": ,}', "comma", 1, 7),
        ("debug", "syntax", 1, 1),
    ],
)
def test_a_syntax_error_in_daemon_json_has_its_kind_line_and_column(
    text: str, kind: str, line: int, column: int
) -> None:
    problem = parse_daemon_json(text)["problem"]
    assert (problem["kind"], problem["line"], problem["column"]) == (kind, line, column)


def test_secrets_in_daemon_json_are_redacted() -> None:
    logs, proxies = {"splunk-token": "abc", "tag": "x"}, {"http-proxy": "u:p@h"}
    text = "\ufeff" + json.dumps({"log-opts": logs, "proxies": proxies})
    found = parse_daemon_json(text)
    assert found["has_mark"]
    assert found["options"] == {
        "log-opts": {"splunk-token": "[redacted]", "tag": "x"},
        "proxies": {"http-proxy": "[redacted]"},
    }
    assert parse_daemon_json('{"dns": [], "dns": []}')["twice"] == ["dns"]


def test_an_absent_or_unusable_daemon_json_is_reported_with_its_state() -> None:
    assert read("engine.file", FakeProbes()) == {"state": "absent"}
    directory = FakeProbes(stats={DAEMON_JSON: Stat(0o755, 0, 0, 1.0, is_directory=True)})
    assert read("engine.file", directory) == {"state": "directory"}
    tls = FakeProbes(files={DAEMON_JSON: '{"tlscert": "/x/node.pem", "tlscacert": "/x/ca.pem"}'})
    tls.files["/x/ca.pem"] = "PEM"
    assert read("engine.file", tls)["missing"] == ["tlscert /x/node.pem"]


def test_dockerds_flags_include_those_from_environment_files() -> None:
    probes = FakeProbes(commands={("systemctl", "show", "--property"): UNIT})
    probes.files["/etc/default/docker"] = 'DOCKER_OPTS="--dns 1.1.1.1"\n'
    unit = read("engine.unit", probes)
    assert unit["flags"]["hosts"]["values"] == ["fd://"]
    assert unit["flags"]["dns"] == {"values": ["1.1.1.1"], "place": "/etc/default/docker"}
    assert unit["environment_files"] == ["/etc/default/docker", "/etc/nodeagent/engine.env"]
    assert unit["drop_ins"] == ["/etc/systemd/system/docker.service.d/nodeagent.conf"]
    assert not unit["has_containerd"]


def test_dockerds_version_and_support_for_consul_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    assert read("engine.program", FakeProbes())["version"] == ""
    probes = FakeProbes(files={"/usr/sbin/dockerd": "ELF", DAEMON_JSON: '{"cluster-store": "x"}'})
    probes.commands["/usr/sbin/dockerd", "--version"] = "Docker version 20.10.5+dfsg1, build 363"
    monkeypatch.setattr(dockerd.Dockerd, "has_consul", lambda _: False)
    program = read("engine.program", probes, "failed")
    assert (program["version"], program["has_consul"]) == ("20.10.5+dfsg1", False)


def test_dockerd_is_asked_to_validate_daemon_json() -> None:
    unit = ("systemctl", "show", "--property")
    probes = FakeProbes(
        files={"/usr/sbin/dockerd": "ELF", DAEMON_JSON: "{}"}, commands={unit: UNIT}
    )
    probes.commands["/usr/sbin/dockerd", "--version"] = "Docker version 29.7.2, build 1"
    containerd = "--containerd=/run/containerd/containerd.sock"
    asked = ("/usr/sbin/dockerd", "-H", "fd://", containerd, "--validate")
    probes.commands[asked] = "configuration OK"
    assert read("engine.program", probes)["refusal"] == ""
    del probes.commands[asked]
    assert read("engine.program", probes)["refusal"] == "No such file or directory"
    probes.runs_as_root = False
    assert read("engine.program", probes)["refusal"] is None
    probes.runs_as_root = True
    probes.commands["/usr/sbin/dockerd", "--version"] = "Docker version 20.10.24, build 1"
    assert read("engine.program", probes)["refusal"] is None, "which it cannot answer"


def test_a_daemon_json_that_the_running_engine_has_read_is_not_validated_again() -> None:
    """Running dockerd takes a tenth of a second of CPU time."""
    shown = SHOWN.format(state="active")
    probes = FakeProbes(files={"/usr/sbin/dockerd": "ELF", DAEMON_JSON: "{}"})
    probes.commands["/usr/sbin/dockerd", "--version"] = "Docker version 29.7.2, build 1"
    probes.commands["systemctl", "show", "--property"] = UNIT

    def refusal(started_s: int, program: str = "/usr/sbin/dockerd") -> Any:
        started = f"ExecMainStartTimestampMonotonic={started_s}000000\n"
        probes.commands["systemctl", "show", "-p"] = shown + started
        probes.stats["/proc/687/exe"] = Stat(0o755, 0, 1, 0.0, link=program)
        return read("engine.program", probes)["refusal"]

    asked = "No such file or directory"  # there is no program to ask
    assert refusal(started_s=999) == "", "the file is from 1000 s ago, and the start from 1 s ago"
    assert refusal(started_s=999, program="/usr/sbin/dockerd (deleted)") == asked
    assert refusal(started_s=0) == asked
    probes.files["/var/lib/nodeagent/engine-options.json"] = json.dumps({"since": 1.7e9})
    assert refusal(started_s=0) == "", "the agent has seen it work"


def test_the_options_that_the_agent_applied_are_read_from_its_record() -> None:
    path = "/var/lib/nodeagent/engine-options.json"
    record = {"options": {"dns": ["1.1.1.1"]}, "since": 5.0, "good": "{}"}
    probes = FakeProbes(files={path: json.dumps(record)})
    assert read("engine.record", probes)["options"] == {"dns": ["1.1.1.1"]}
    assert not read("engine.record", probes)["is_busy"]
    probes.files["/run/nodeagent/engine-restart-pending"] = "restart 1.000\n"
    assert read("engine.record", probes)["is_busy"]
    assert read("engine.record", FakeProbes(files={path: "[]"}))["options"] == {}


def test_the_data_root_is_inspected_for_images_a_swarm_and_a_missing_mount() -> None:
    probes = FakeProbes(
        files={
            DAEMON_JSON: '{"data-root": "/data"}',
            "/data/swarm/docker-state.json": "{}",
            "/data/image/overlay2/imagedb/content/sha256/ab": "{}",
            "/var/lib/docker/containers/c1": "",
            "/etc/fstab": "# disks\nUUID=1 / ext4 defaults 0 1\nUUID=2 /data ext4 defaults 0 2\n",
            "/proc/mounts": "/dev/vda / ext4 rw 0 0\n",
        },
        stats={"/data": Stat(0o711, 0, 0, 1.0, is_directory=True)},
    )
    root = read("engine.root", probes)
    assert (root["path"], root["has_swarm"]) == ("/data", True)
    assert root["images"] == {"overlay2": 1}
    assert root["not_mounted"] == "/data"
    assert root["default_containers"] == 1


def test_the_swarms_files_are_read_from_the_configured_data_root() -> None:
    probes = FakeProbes(
        files={
            DAEMON_JSON: '{"data-root": "/data"}',
            "/var/lib/docker/swarm/docker-state.json": '{"AdvertiseAddr": "10.9.9.9:2377"}',
            "/data/swarm/docker-state.json": '{"AdvertiseAddr": "10.10.6.11:2377"}',
            "/data/swarm/certificates/swarm-node.crt": "PEM",
            "/data/swarm/certificates/swarm-node.key": "PEM",
        },
        parsed_certificates={"PEM": [{"subject": "O=x"}]},
    )
    swarm = read("swarm.files", probes)
    assert (swarm["place"], swarm["address"], swarm["problem"]) == ("/data/swarm", "10.10.6.11", "")


def test_no_source_connects_to_an_engine_that_is_not_active() -> None:
    class Untouched(FakeProbes):
        def get(self, url: str, *_: object, **__: object) -> HttpResponse:
            raise AssertionError(url)

    for name in ("engine.socket", "engine.info", "engine.loops", "engine.ports", "engine.firewall"):
        read(name, Untouched(), "inactive")
    assert read("engine.bridges", Untouched(), "failed")["networks"] is None
    assert read("engine.socket", Untouched(), "inactive") == {"state": "inactive"}


def test_a_ping_reports_how_the_engines_socket_answers() -> None:
    probes = FakeProbes()
    assert read("engine.socket", probes) == {"state": "refused"}
    probes.answers[f"{SOCKET}/_ping"] = "timeout"
    assert read("engine.socket", probes) == {"state": "timeout"}
    probes.answers[f"{SOCKET}/_ping"] = HttpResponse(200, {"server": "Docker/26.1.5 (linux)"}, "OK")
    assert read("engine.socket", probes)["by"] == "Docker/26.1.5 (linux)"


def test_the_engines_info_has_its_version_warnings_and_api_versions() -> None:
    info = {"ServerVersion": "26.1.5", "Warnings": None}
    probes = FakeProbes()
    probes.answers[f"{SOCKET}/info"] = HttpResponse(200, {}, info)
    probes.answers[f"{SOCKET}/version"] = HttpResponse(200, {}, {"MinAPIVersion": "1.24"})
    info = read("engine.info", probes)
    assert (info["version"], info["warnings"], info["api"]) == ("26.1.5", [], ["1.24", ""])
    probes.answers[f"{SOCKET}/info"] = HttpResponse(500, {}, {"message": "no"})
    with pytest.raises(HostError, match="status 500"):
        read("engine.info", probes)


def test_the_engines_proxies_are_probed_and_their_passwords_left_out() -> None:
    info = {"HttpProxy": "http://me:secret@10.0.0.5:3128", "HttpsProxy": "https://proxy.test"}
    probes = FakeProbes(connections={("10.0.0.5", 3128): "connected"})
    probes.answers[f"{SOCKET}/info"] = HttpResponse(200, {}, info)
    probes.answers[f"{SOCKET}/version"] = HttpResponse(200, {}, {})
    proxies = read("engine.info", probes)["proxies"]
    assert proxies == {"10.0.0.5:3128": "connected", "proxy.test:443": "refused"}


def test_the_engines_log_has_only_problems_since_its_last_start() -> None:
    probes = FakeProbes()
    probes.commands[("journalctl",)] = "\n".join(
        (
            "failed to start daemon: of an earlier start",
            "Starting docker.service - Docker Application Container Engine...",
            'time="2026-11-24T02:32:42.75Z" level=info msg="memberlist Keys:[[45 111 76]]"',
            'time="2026-11-24T02:32:43.75Z" level=info msg="Got signal to reload configuration"',
            'time="2026-11-24T02:32:44.75Z" level=error msg="no"',
        )
    )
    log = read("engine.log", probes)
    assert len(log["lines"]) == 2
    assert log["lines"][1].endswith('level=error msg="no"')
    assert log["reloaded_s"] == log_line_time('time="2026-11-24T02:32:43Z"') == 1795487563.0


def test_the_engines_log_is_that_of_the_failed_run_although_the_next_has_begun() -> None:
    failed_run = ["failed to start daemon: no", "docker.service: Failed with result 'exit-code'."]
    journal = "\n".join([*failed_run, "Starting docker.service - Docker"])
    probes = FakeProbes(commands={("journalctl",): journal})
    assert read("engine.log", probes, "activating\nResult=exit-code")["lines"] == failed_run


def test_a_docker_proxy_without_a_container_is_a_leaked_port() -> None:
    listed = [{"Ports": [{"PrivatePort": 80, "PublicPort": 80, "Type": "tcp"}]}, {"Ports": []}]
    line = " 90 /usr/sbin/docker-proxy -proto {} -host-ip {} -host-port {} -container-ip 172.18.0.3"
    proxies = [("tcp", "0.0.0.0", 80), ("tcp", "::", 80), ("udp", "::", 80), ("tcp", "::", 8080)]
    lines = [" 95 /usr/sbin/dockerd -H fd://", *(line.format(*proxy) for proxy in proxies)]
    probes = FakeProbes(commands={("ps",): "\n".join(lines), ("nsenter",): "[]"})
    probes.answers[f"{SOCKET}/containers/json"] = HttpResponse(200, {}, listed)
    assert read("engine.ports", probes) == {"80/udp": 90, "8080/tcp": 90}


def test_big_logs_have_the_name_of_their_container() -> None:
    directory = "/var/lib/docker/containers/web"
    probes = FakeProbes()
    stored(probes, "web")
    config = probes.files[f"{directory}/config.v2.json"]
    probes.files[f"{directory}/config.v2.json"] = config.replace('"/web"', '"/shop"')
    probes.stats[f"{directory}/web-json.log"] = Stat(0o640, 0, 2 << 30, 1.0)
    probes.stats["/var/lib/docker/containers/b2/b2-json.log"] = Stat(0o640, 0, 5, 1.0)
    assert [(log["name"], log["size_bytes"]) for log in read("engine.logs", probes)] == [
        ("shop", 2 << 30)
    ]


def test_the_engines_chains_jumps_and_masquerading_are_read_from_iptables() -> None:
    probes = FakeProbes(commands={("iptables-save",): SAVED})
    assert read("engine.firewall", probes) == {
        "chains": ["filter DOCKER", "filter DOCKER-USER", "nat DOCKER"],
        "jumps": [
            "filter FORWARD DOCKER",
            "filter FORWARD DOCKER-USER",
            "nat PREROUTING DOCKER",
        ],
        "masqueraded": ["172.17.0.0/16"],
    }


@pytest.mark.parametrize(
    ("version", "save", "shown", "name"),
    [
        ("iptables v1.8.11 (legacy)", "iptables-nft-save", "legacy", "nft"),
        ("iptables v1.8.11 (nf_tables)", "iptables-legacy-save", "nft", "legacy"),
    ],
)
def test_the_engines_chains_are_counted_in_the_other_iptables_backend(
    version: str, save: str, shown: str, name: str
) -> None:
    probes = FakeProbes(commands={("iptables", "--version"): version, (save,): SAVED})
    rules = {"shown": shown, "name": name, "chains": 3, "drops": True}
    assert read("engine.firewall.other", probes) == rules
    probes.commands[save,] = ""
    assert read("engine.firewall.other", probes)["chains"] == 0
    assert read("engine.firewall.other", FakeProbes()) == {}


def test_each_bridge_network_has_the_name_of_its_interface() -> None:
    named = {"com.docker.network.bridge.name": "docker0"}
    listed = [{"Name": "bridge", "Options": named}, {"Name": "app", "Id": "0123456789abcdef"}]
    probes = FakeProbes()
    url = f"{SOCKET}/networks?filters=%7B%22driver%22%3A%20%5B%22bridge%22%5D%7D"
    probes.answers[url] = HttpResponse(200, {}, listed)
    bridges = read("engine.bridges", probes)
    assert [network["bridge"] for network in bridges["networks"]] == ["docker0", "br-0123456789ab"]


def test_dns_servers_of_daemon_json_are_queried_except_on_loopback() -> None:
    probes = FakeProbes(files={DAEMON_JSON: '{"dns": ["127.0.0.1", "10.0.0.2", "x"]}'})
    assert read("engine.dns", probes) == {"127.0.0.1": "loopback", "10.0.0.2": "NXDOMAIN"}


def test_a_classic_engine_that_runs_with_an_old_token_is_noticed() -> None:
    assert read("engine.port", FakeProbes()) == {}
    probes = FakeProbes(
        files={
            "/var/lib/nodeagent/swarm-mode": "classic\n",
            "/etc/nodeagent/engine.env": "CONSUL_HTTP_TOKEN=abc\n",
            "/proc/687/environ": "PATH=/bin\0CONSUL_HTTP_TOKEN=old\0",
            "/etc/nodeagent/engine-tls/node.pem": "PEM",
        },
        parsed_certificates={
            "PEM": [{"names": ["10.10.6.12"], "not_before": 1.0, "not_after": 2.0}]
        },
    )
    port = read("engine.port", probes)
    assert not port["is_token_in_use"]
    assert port["certificate"]["names"] == ["10.10.6.12"]


def test_a_directory_in_place_of_a_socket_is_reported_even_if_the_engine_is_down() -> None:
    """It also blocks an Engine that is down, which is not queried."""
    for state in ("active", "inactive"):
        probes = FakeProbes(commands={("systemctl", "show", "--property"): UNIT})
        for path in ("/run/docker.sock", "/run/containerd/containerd.sock"):
            probes.stats[path] = Stat(0o755, 0, 0, 1.0, is_directory=True)
        assert read("engine.socket", probes, state) == {"state": "directory"}
        assert not read("engine.unit", probes, state)["has_containerd"]


def test_running_containers_without_a_restart_policy_are_listed() -> None:
    probes = FakeProbes()
    for name, policy, removed, service, is_running in (
        ("db", "no", False, "", True),
        ("made-by-an-api", "", False, "", True),
        ("web", "always", False, "", True),
        ("gone-when-it-ends", "no", True, "", True),
        ("task", "no", False, "shop", True),
        ("ended", "no", False, "", False),
    ):
        stored(probes, name, service, policy, Running=is_running)
        settings = f"/var/lib/docker/containers/{name}/hostconfig.json"
        probes.files[settings] = probes.files[settings].replace("false", json.dumps(removed))
    probes.files["/var/lib/docker/containers/torn/config.v2.json"] = '{"Name": "/to'
    assert read("engine.unrestarted", probes) == ["db", "made-by-an-api"]
    stopped = FakeProbes(files=probes.files)
    assert read("engine.unrestarted", stopped, "inactive") == []


@pytest.mark.parametrize(("running_inode", "version"), [(1, "26.1.5"), (2, "28.0.0")])
def test_dockerd_is_asked_for_its_version_only_if_another_file_runs(
    running_inode: int, version: str
) -> None:
    program = str(dockerd.PROGRAMS[0])
    probes = FakeProbes(
        stats={
            program: Stat(0o755, 0, 1, 0, inode=1),
            "/proc/7/exe": Stat(0o755, 0, 1, 0, inode=running_inode),
        },
        commands={
            ("systemctl", "show", "-p"): "Id=docker.service\nActiveState=active\nMainPID=7\n",
            (program, "--version"): "Docker version 28.0.0, build 1",
        },
        answers={f"{SOCKET}/version": HttpResponse(200, {}, {"Version": "26.1.5"})},
    )
    assert read("engine.program", probes)["version"] == version
