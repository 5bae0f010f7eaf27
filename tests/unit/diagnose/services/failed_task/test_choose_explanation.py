"""What is said about one failed task.

Errors marked "recorded" are Engine 26.1's own. The others are put together from the sources that
the modules name.
"""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.features.service_failures.records import TaskReport
from nodeagent.agent.features.service_failures.task_report import make_task_report
from nodeagent.diagnose.services.failed_task import explain_failed_task
from nodeagent.diagnose.services.failures import Explanation, FailedTask
from nodeagent.diagnose.services.logs import trouble_in_log
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

ID = "23654f11ddf091d539b7b66cd6f2ef1a76891be39d9fb59336f9cb67b7220b70"
START = "starting container failed: "
RUNC = (
    f"{START}failed to create task for container: failed to create shim task: OCI runtime create "
    "failed: runc create failed: unable to start container process: "
)
VOLUME = (
    f"{START}error while mounting volume '/var/lib/docker/volumes/v/_data': failed to mount local "
    "volume: mount "
)
NFS = f"{VOLUME}:/x:/var/lib/docker/volumes/v/_data, data: addr=10.0.0.9"
NO_SOURCE = 'invalid mount config for type "bind": bind source path does not exist: '
LEFTOVER_VXLAN = f"{START}error creating vxlan interface: file exists"
UNHEALTHY = "task: non-zero exit (137): dockerexec: unhealthy container"
EXIT_1 = "task: non-zero exit (1)"
GET = 'Get "https://reg.example/v2/": '
NODE = {"Description": {"Hostname": "w1", "Resources": {"MemoryBytes": 2**30}}}


def explain(
    error: str,
    *,
    container: JsonObject | None = None,
    task_spec: JsonObject | None = None,
    before: JsonObject | None = None,
    service: JsonObject | None = None,
    state: str = "rejected",
    node: JsonObject = NODE,
    **known: Any,
) -> Explanation:
    """Explain a task of `web`. `before` is what its last update has changed in the container."""
    container = {"Image": "reg.example/app:1", **(container or {})}
    spec = {"ContainerSpec": container, **(task_spec or {})}
    service = {"Spec": {"Name": "web", "TaskTemplate": spec}, **(service or {})}
    if before is not None:
        service["PreviousSpec"] = {"TaskTemplate": {**spec, "ContainerSpec": container | before}}
        known.setdefault("can_roll_back", True)
    task = {"Spec": spec, "Status": {"State": state, "Message": "starting", "Err": error}}
    return explain_failed_task(
        FailedTask(
            service=SwarmService(service),
            task=SwarmTask(task),
            node=SwarmNode.from_api(node),
            **known,
        )
    )


def report(**fields: Any) -> TaskReport:
    return TaskReport(task_id="t", has_container=True, **fields)


def bind(source: str, target: str = "/data") -> JsonObject:
    return {"Mounts": [{"Type": "bind", "Source": source, "Target": target}]}


RECORDED = [
    ("capability-refused", 'invalid CapAdd: unknown capability: "CAP_NOSUCH"', "capabilit"),
    ("log-driver-options", "unknown log opt 'foo' for json-file log driver", "options"),
    ("working-directory", "Cannot mkdir: /etc/hosts is not a directory", "working directory"),
    ("volume-type-unsupported", f"{NFS}: no such device", "volume v"),
    ("user-unknown", f"{START}unable to find user bob: no matching entries in passwd file", "bob"),
    ("sysctl-not-allowed", f'{RUNC}sysctl "vm.x" is not in a separate kernel namespace', "vm.x"),
    ("program-not-found", f'{RUNC}exec: "nosuch": executable file not found in $PATH', "nosuch"),
    ("program-not-executable", f'{RUNC}exec: "/e": permission denied: unknown', "/e is"),
    ("ulimit-refused", f"{RUNC}error setting rlimit type 7: operation not permitted", "ulimit"),
    (
        "network-no-address",
        "node is missing network attachments, ip addresses may be exhausted",
        "no address",
    ),
    (
        "log-driver-unreachable",
        f"{START}failed to create task for container: failed to initialize logging driver: dial "
        "tcp 127.0.0.1:1: connect: connection refused",
        "log driver",
    ),
    (
        "mount-wrong-type",
        f'{RUNC}error during container init: error mounting "/etc/hostname" to rootfs at "/bin": '
        "mount /etc/hostname:/bin (via /proc/self/fd/6), flags: 0x5000: not a directory: unknown",
        "/etc/hostname on w1 cannot be mounted at /bin",
    ),
    (
        "secret-target",
        f'{RUNC}error mounting "/var/lib/docker/containers/{ID}/mounts/secrets/te3q" to rootfs at '
        '"/etc/hosts/x": create mount destination for /etc/hosts/x mount: not a directory',
        "/etc/hosts/x",
    ),
    (
        "killed-at-start",
        f"{START}OCI runtime start failed: cannot start a container that has stopped: unknown",
        "killed",
    ),
]
FROM_SOURCE = [
    ("volume-server-unreachable", f"{NFS}: connection refused", "file server"),
    ("volume-access-denied", f"{NFS}: permission denied", "denied"),
    ("volume-share-missing", f"{NFS}: no such file or directory", "does not exist"),
    ("volume-plugin-missing", 'looking up volume plugin rex: plugin "rex" not found', "rex is"),
    ("host-port-taken", f"{START}Bind for 0.0.0.0:80 failed: port is already allocated", "port 80"),
    ("host-port-taken", f"{START}listen tcp4 0.0.0.0:53: bind: address already in use", "port 53"),
    ("host-port-taken", "host port for 0.0.0.0:81:172.18.0.3:80/tcp: address already in use", "81"),
    ("network-pool-overlaps", "Pool overlaps with other one on this address space", "overlaps"),
    ("network-vxlan-left-over", LEFTOVER_VXLAN, "VXLAN"),
    ("node-limit-space", f"mkdir /var/lib/docker/overlay2/{ID}: no space left on device", "space"),
    ("node-limit", f"{RUNC}pipe2: too many open files", "pipe2: too many open files"),
    ("node-fault", f"{RUNC}unable to apply cgroup configuration: x", "apply cgroup configuration"),
    ("network-join-failed", f"{START}parent interface eth9 was not found", "interface eth9"),
    ("image-damaged", f"open /var/lib/docker/overlay2/{ID}/link: no such file", "damaged"),
    ("node-runtime", f"{START}failed to start shim: permission denied", "containerd"),
    ("pull-unknown-tag", "manifest for reg.example/app:1 not found: manifest unknown", "tag"),
    ("signal", "task: non-zero exit (139)", "segmentation"),
    ("killed", "task: non-zero exit (137)", "SIGKILL"),
    ("exit-code", "task: non-zero exit (3)", "exit code 3"),
    ("health-check-failed", UNHEALTHY, "health check"),
    ("image-not-pulled", "No such image: reg.example/app:1", "could not pull"),
    ("start-failed", f"{RUNC}container {ID} is odd: unknown", "its container: container is odd"),
]


@pytest.mark.parametrize(("kind", "error", "words"), [*RECORDED, *FROM_SOURCE])
def test_a_tasks_error_gets_its_kind_and_a_cause_that_names_the_node(
    kind: str, error: str, words: str
) -> None:
    said = explain(error)
    assert (said.kind, said.nodes) == (kind, ("w1",))
    assert words in said.cause
    assert "w1" in said.cause
    assert "$" not in said.cause


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        (
            "pull-no-login",
            'Head "https://reg.example/v2/app/manifests/1": no basic auth credentials',
        ),
        ("pull-login-refused", "denied: Your authorization token has expired."),
        ("pull-login-wanted", "unauthorized: authentication required"),
        ("pull-denied", "pull access denied for app, repository does not exist or may require"),
        ("pull-unknown-digest", f"manifest for reg.example/app@sha256:{ID} not found"),
        ("pull-platform", "no matching manifest for linux/arm64 in the manifest list entries"),
        ("pull-rate-limit", "toomanyrequests: You have reached your pull rate limit"),
        ("pull-plain-http", f"{GET}http: server gave HTTP response to HTTPS client"),
        ("pull-certificate-untrusted", f"{GET}x509: certificate signed by unknown authority"),
        ("pull-dns", f"{GET}dial tcp: lookup reg.example on 127.0.0.53:53: no such host"),
        ("pull-unreachable", f"{GET}dial tcp 10.0.0.9:443: connect: connection refused"),
        ("pull-no-space", "failed to register layer: write /a: no space left on device"),
        ("pull-failed", "something new"),
    ],
)
def test_a_failed_pull_is_explained_by_the_engines_log(kind: str, error: str) -> None:
    escaped = error.replace('"', '\\"')
    log = [
        f'level=error msg="pulling image failed" error="{escaped}" node.id=n task.id=mine',
        'level=error msg="pulling image failed" error="denied" node.id=n task.id=other',
    ]
    said = explain("No such image: reg.example/app:1", report=make_task_report("mine", None, log))
    assert said.kind == kind


def test_a_missing_login_is_passed_on_without_restarting_tasks() -> None:
    said = explain("No such image: x", report=report(pull_error="no basic auth credentials"))
    assert tuple(map(str, said.fix)) == (
        "docker login reg.example  # on a server",
        "docker service update --detach --with-registry-auth web  # on a server",
    )


def test_no_login_is_advised_for_an_image_that_was_built_on_another_node() -> None:
    said = explain(
        "No such image: app:1",
        container={"Image": "app:1"},
        service={"ServiceStatus": {"RunningTasks": 1}},
        report=report(pull_error="pull access denied for app, repository does not exist"),
    )
    assert "only on other nodes" in said.cause
    assert said.fix == ()


def test_a_failed_pull_does_not_hide_why_an_image_that_is_there_fails() -> None:
    assert explain(EXIT_1, state="failed", report=report(pull_error="denied")).kind == "exit-code"


@pytest.mark.parametrize(
    ("written", "missing", "command"),
    [
        ("/srv/my data", "/srv/my data", "mkdir -p '/srv/my data'"),
        ("/srv/{{.Task.Slot}}", "/srv/2", "mkdir -p /srv/2"),
        ("/srv/nginx.conf", "/srv/nginx.conf", ""),
        ("/dev/ttyUSB0", "/dev/ttyUSB0", ""),
        ("/srv/data", "/etc/nologin", ""),
    ],
)
def test_a_missing_bind_source_has_no_fix_and_mkdir_is_mentioned_only_for_a_directory(
    written: str, missing: str, command: str
) -> None:
    found = explain(NO_SOURCE + missing, container=bind(written))
    assert found.fix == ()
    assert "".join(found.evidence[-1].partition("mkdir")[1:]) == command


@pytest.mark.parametrize(
    ("policy", "update_state", "then"),
    [
        ({"Condition": "any", "MaxAttempts": 3}, "", "docker service update --detach --force web"),
        ({"Condition": "none"}, "", "docker service update --detach --force web"),
        ({"Condition": "any"}, "paused", "docker service update --detach web"),
    ],
)
def test_the_fix_restarts_tasks_that_the_swarm_has_given_up(
    policy: JsonObject, update_state: str, then: str
) -> None:
    said = explain(
        LEFTOVER_VXLAN,
        task_spec={"RestartPolicy": policy},
        service={"UpdateStatus": {"State": update_state}},
    )
    assert [str(fix) for fix in said.fix[1:]] == [f"{then}  # on a server"]


def test_a_node_that_has_left_gets_no_command() -> None:
    said = explain(LEFTOVER_VXLAN, node={})
    assert (said.nodes, said.fix, said.look) == ((), (), ())


def test_a_rollback_that_is_pasted_twice_rolls_back_once(tmp_path: Path) -> None:
    (command,) = explain(EXIT_1, before={"Image": "app:0"}).fix
    docker = """docker() {
        if [ "$2" = rollback ]; then echo rollback_started >> status; else cat status; fi
    }"""
    script = f"{docker}\ntouch status\n{command}\n{command}"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True, timeout=10)
    assert (tmp_path / "status").read_text().count("rollback_started") == 1


def test_no_rollback_is_advised_where_it_would_not_help() -> None:
    assert explain(EXIT_1, before={"DNSConfig": {}, "Labels": {"a": "b"}}).fix == ()
    assert explain(EXIT_1, before={"Image": "app:0"}, can_roll_back=False).fix == ()
    assert explain(f"{START}unable to find user bob", before={"Env": ["A=b"]}).fix == ()
    assert explain(EXIT_1, before={"Image": "app:0"}, log_lines=["ECONNREFUSED"]).fix == ()


def checked(*results: tuple[int, str], streak: int = 3) -> TaskReport:
    log = [{"ExitCode": code, "Output": output} for code, output in results]
    state = {"Health": {"Status": "unhealthy", "FailingStreak": streak, "Log": log}}
    config = {"Healthcheck": {"Timeout": 10**9}}
    return make_task_report("t", {"State": state, "Config": config}, [])


@pytest.mark.parametrize(
    ("kind", "results", "flag"),
    [
        ("health-program-missing", [(127, "/bin/sh: curl: not found\n"), (137, "")], "--no-health"),
        ("health-command-in-one-word", [(-1, 'exec: "/bin/curl -f a": no such file')], ""),
        ("health-not-ready", [(7, "Failed to connect"), (-1, "executing setns process")], ""),
        ("health-timeout", [(-1, "Health check exceeded timeout (1s)")], ""),
        ("health-start-period", [(1, "wait"), (0, "")], "--health-start-period"),
        ("health-check-failed", [(1, "wget: server returned error: HTTP/1.1 404 Not Found")], ""),
    ],
)
def test_a_failing_health_check_is_explained_by_its_output(
    kind: str, results: list[tuple[int, str]], flag: str
) -> None:
    said = explain(UNHEALTHY, report=checked(*results))
    assert said.kind == kind
    assert results[0][1].strip().replace("-f a", "…") in said.evidence[0]
    assert [flag in str(command) for command in said.fix] == ([True] if flag else [])


@pytest.mark.parametrize(
    ("command", "listeners", "words"),
    [
        ("wget http://localhost/", ("0.0.0.0:80",), "and not on IPv6's ::1: ask 127.0.0.1:80"),
        ("curl 127.0.0.1:80/a", ("[::]:3000",), "asks 127.0.0.1:80, but the program listens on [:"),
        ("nc -z localhost 80", ("10.0.1.4:80",), "localhost:80, but the program listens on 10.0."),
        ("curl 127.0.0.1:80", ("[::1]:80",), "but the program listens on [::1]:80"),
        ("curl localhost:80", ("[::]:80",), "while the check fails, the program listens on [::]"),
        ("curl localhost:80", (), "the program listens on no TCP port"),
        ("curl localhost:80", None, "w1 has not seen the sockets"),
    ],
)
def test_a_refused_health_check_is_compared_with_the_sockets(command, listeners, words) -> None:
    health = {"FailingStreak": 3, "Log": [{"ExitCode": 1, "Output": "Connection refused"}]}
    config = {"Healthcheck": {"Test": ["CMD-SHELL", command]}}
    report = make_task_report("t", {"State": {"Health": health}, "Config": config}, [])
    said = explain(UNHEALTHY, report=replace(report, listeners=listeners))
    assert words in " ".join((said.cause, *said.evidence))
    assert said.fix == ()


def test_a_check_that_passes_while_the_task_is_stopped_shows_a_slow_start() -> None:
    error = "failed to activate service binding for container web.1.x: network sandbox not found"
    assert explain(error, report=checked((1, ""), (0, ""))).kind == "health-start-period"


def test_a_spec_that_was_rolled_back_to_keeps_its_health_check() -> None:
    good = {"Spec": {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "app:0"}}}}
    assert explain(UNHEALTHY, service=good, report=checked((127, "sh: curl: not found"))).fix == ()


def test_exit_0_is_put_down_to_the_health_check_only_if_that_has_stopped_the_task() -> None:
    failure = (127, "/bin/sh: curl: not found")
    assert explain("", state="complete", report=checked(failure)).kind == "health-program-missing"
    assert explain("", state="complete", report=checked(failure, streak=1)).kind == "exit-zero"


def test_an_oom_kill_is_put_down_to_the_memory_limit_or_else_to_the_node() -> None:
    killed = make_task_report("t", {"State": {"OOMKilled": True}}, [])
    limit = {"Resources": {"Limits": {"MemoryBytes": 100 * 2**20}}}
    assert (
        "--limit-memory 200M" in explain(UNHEALTHY, task_spec=limit, report=killed).fix[0].command
    )
    assert str(explain(EXIT_1, report=killed).look[0]) == "nodeagent diagnose  # on w1"


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("exec /e.sh: no such file or directory", "interpreter of /e.sh"),
        ("exec /app: exec format error", "/app is built for another architecture"),
        ("env: can't execute 'bash\r': No such file or directory", "a script has Windows"),
        ("/e.sh: line 3: node: not found", "program node does not"),
        ("/e.sh: line 3: can't create /data/x: Permission denied", "permission for /data/x"),
        ("dial tcp: lookup db on 127.0.0.11:53: no such host", "db does not resolve"),
        ("wget: bad address 'db:80'", "db does not resolve"),
        ('[emerg] 1#1: host not found in upstream "api" in /etc/n.conf:3', "api does not resolve"),
        ("Error: connect ECONNREFUSED 127.0.0.1:5432", "to 127.0.0.1:5432 is refused"),
        ("10:11:12 listen tcp :8080: bind: address already in use", "8080"),
    ],
)
def test_the_cause_of_an_exit_names_the_trouble_in_the_log(line: str, words: str) -> None:
    assert words in explain(EXIT_1, log_lines=["starting", line, "bye"]).cause


@pytest.mark.parametrize(
    ("error", "known"),
    [
        (f'{RUNC}exec: "app -p canary": stat app -p canary: no such file or directory', {}),
        (f'{RUNC}exec: "A=canary": executable file not found in $PATH', {}),
        (f'{RUNC}exec: "--pin=canary": executable file not found in $PATH', {}),
        ('expanding env failed: expanding env "A=canary{{": unclosed action', {}),
        ("invalid environment variable: =canary", {}),
        (f"{NFS},password=canary: permission denied", {}),
        (EXIT_1, {"log_lines": ["connecting to postgres://u:canary@db/x: connection refused"]}),
        (EXIT_1, {"log_lines": ["KEY=/canary permission denied"]}),
        (UNHEALTHY, {"report": checked((1, "GET http://u:canary@db/?t=canary failed"))}),
    ],
)
def test_arguments_and_passwords_are_not_passed_on(error: str, known: JsonObject) -> None:
    assert "canary" not in repr(explain(error, **known))


@pytest.mark.parametrize(
    "container",
    [
        {"State": None, "Config": 1, "Path": []},
        {"State": {"Health": {"Log": [None, {"ExitCode": "1"}]}}},
    ],
)
def test_a_malformed_container_gives_an_empty_report(container: JsonObject) -> None:
    assert make_task_report("t", container, []) == report()


def test_a_pulls_error_is_found_in_an_engine_log_in_json() -> None:
    line = '{"error":"Get \\"x\\": denied","msg":"pulling image failed","task.id":"mine"}'
    assert make_task_report("mine", None, [line]).pull_error == 'Get "x": denied'


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("unshare: unshare(0x4000000): Operation not permitted", "log-capability-missing"),
        ("mount: /mnt: permission denied.", "log-capability-missing"),
        ("chown: /data: Operation not permitted", "log-permission-denied"),
    ],
)
def test_a_refused_system_call_is_told_from_a_refused_path(line: str, kind: str) -> None:
    trouble = trouble_in_log([line])
    assert trouble.kind == kind


@pytest.mark.parametrize(("image", "may_be_local"), [("notes:7", True), ("reg.example/a:7", False)])
def test_an_image_without_a_registry_may_have_been_built_on_a_node(
    image: str, *, may_be_local: bool
) -> None:
    error = f"{GET}dial tcp: lookup registry on 127.0.0.53:53: no such host"
    task = {"Spec": {"ContainerSpec": {"Image": image}}, "Status": {"Err": "No such image"}}
    failed = FailedTask(
        service=SwarmService(),
        task=SwarmTask(task),
        node=SwarmNode.from_api({}),
        report=report(pull_error=error),
    )
    assert ("never pushed" in " ".join(explain_failed_task(failed).evidence)) == may_be_local


STORED = f"127.0.0.1:8310/shop_web@sha256:{ID}"
OF_ENDPOINT = 'Get "http://127.0.0.1:8310/v2/": '


@pytest.mark.parametrize(
    ("pull_error", "kind"),
    [
        ("", "cluster-image-not-pulled"),
        (f"manifest for {STORED} not found: manifest unknown", "cluster-image-lost"),
        (f'failed to resolve reference "{STORED}": {STORED}: not found', "cluster-image-lost"),
        (f"{OF_ENDPOINT}dial tcp 127.0.0.1:8310: connection refused", "cluster-image-endpoint"),
        ("received unexpected HTTP status: 503 Service Unavailable", "cluster-image-not-pulled"),
        (f"pull access denied for {STORED}, may require a login", "cluster-image-not-pulled"),
        ("no matching manifest for linux/arm64/v8 in the manifest list entries", "pull-platform"),
        ("failed to register layer: write /x: no space left on device", "pull-no-space"),
    ],
)
def test_an_image_of_the_cluster_needs_no_registry(pull_error: str, kind: str) -> None:
    found = explain(
        f"No such image: {STORED}",
        container={"Image": STORED},
        report=report(pull_error=pull_error),
    )
    advice = [line for line in found.evidence if not line.startswith("the pull's error")]
    assert (found.kind, found.fix) == (kind, ())
    assert not any(word in f"{found.cause} {advice}" for word in ("login", "registry", "push"))


def test_a_missing_directory_of_the_project_is_not_to_be_created() -> None:
    source = f"/var/lib/nodeagent/directories/{ID}"
    spec = {"Name": "shop_web", "Labels": {"com.docker.stack.namespace": "shop"}}
    found = explain(NO_SOURCE + source, container=bind(source, "/srv"), service={"Spec": spec})
    assert found.kind == "cluster-directory-missing"
    assert "deploy the stack shop again" in found.evidence[0]
    assert "mkdir" not in str(found)
