"""What is translated although Docker's client does not, and what is refused in advance.

tests/contract/test_stack_specs.py compares the other keys with that client.
"""

from __future__ import annotations

import pytest

from tests.unit.laptop.deploy.translate.projects import field, problems, specs, web, write

JOB = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
AWAITS_WEB = "  app: {image: a, depends_on: {web: {condition: service_completed_successfully}}}"


def tmpfs(target, **options):
    return [{"Type": "tmpfs", "Target": target, "TmpfsOptions": options}]


def on_default(*aliases):
    return [{"Target": "shop_default", "Aliases": list(aliases)}]


@pytest.mark.parametrize(
    ("keys", "path", "expected"),
    [
        ("", "Mode", {"Replicated": {"Replicas": 1}}),
        ("scale: 0", "Mode", {"Replicated": {"Replicas": 0}}),
        ("mem_limit: 1g", "Resources", {"Limits": {"MemoryBytes": 1 << 30}}),
        ("mem_reservation: 8m", "Resources", {"Reservations": {"MemoryBytes": 8 << 20}}),
        ("cpus: 0.29, pids_limit: 9", "Resources.Limits", {"NanoCPUs": 290_000_000, "Pids": 9}),
        ("shm_size: 1g", "Mounts", tmpfs("/dev/shm", SizeBytes=1 << 30, Mode=0o1777)),
        ("tmpfs: '/a:size=2m,mode=770'", "Mounts", tmpfs("/a", SizeBytes=2 << 20, Mode=0o770)),
        ("tmpfs: ['/a:rw,exec']", "Mounts", tmpfs("/a", Options=[["exec"]])),
        ("tmpfs: /a, volumes: [/a]", "Mounts", [{"Type": "volume", "Target": "/a"}]),
        ("restart: unless-stopped", "RestartPolicy", None),
        ("restart: no", "RestartPolicy", {"Condition": "none"}),
        ("restart: on-failure", "RestartPolicy", {"Condition": "on-failure"}),
        ("restart: 'on-failure:2'", "RestartPolicy.MaxAttempts", 2),
        ("restart: no, deploy: {restart_policy: {delay: 0s}}", "RestartPolicy", {"Delay": 0}),
        ("deploy: {restart_policy: {condition: always}}", "RestartPolicy", {"Condition": "any"}),
        ("container_name: site", "Networks", on_default("web", "site")),
        ("container_name: web", "Networks", on_default("web")),
        ("container_name: shop_web", "Networks", on_default("web")),
        ("network_mode: host, container_name: a", "Networks", [{"Target": "host"}]),
        ("network_mode: host, ports: ['127.0.0.1:1:1', 2]", "EndpointSpec", {}),
        ("oom_score_adj: -500", "OomScoreAdj", -500),
        ("group_add: [44]", "Groups", ["44"]),
        ("dns_opt: [use-vc]", "DNSConfig", {"Options": ["use-vc"]}),
        ("entrypoint: [], command: run", "Command", [""]),
        ("security_opt: ['no-new-privileges:true']", "Privileges", {"NoNewPrivileges": True}),
        ("security_opt: ['apparmor:unconfined']", "Privileges.AppArmor", {"Mode": "disabled"}),
        ("security_opt: ['label=level:s0:c1']", "Privileges.SELinuxContext", {"Level": "s0:c1"}),
        ("healthcheck: {disable: true, test: a}", "Healthcheck", {"Test": ["NONE"]}),
        ("environment: ['A={{.Node.ID}}']", "Env", ["A={{.Node.ID}}"]),
        ("environment: ['A={{ name }}']", "Env", ['A={{"{{"}} name }}']),
        ("stop_grace_period: -1s", "StopGracePeriod", -(10**9)),
        ("deploy: {endpoint_mode: DNSRR}", "EndpointSpec.Mode", "dnsrr"),
        ("deploy: null", "Placement", {}),
    ],
)
def test_a_key_is_translated(keys, path, expected):
    stack = specs(web(keys))
    assert field(stack, path) == expected
    assert not stack.warnings


def test_a_port_for_ipv4_and_ipv6_is_published_once_and_a_host_port_by_two_services():
    host = "{target: 2, published: 2, mode: host}"
    other = f"  b: {{image: b, ports: [{host}]}}"
    stack = specs(web(f"ports: ['0.0.0.0:1:1', '[::]:1:1', '1:1/udp', {host}]", other))
    ports = [
        (each["PublishedPort"], each["Protocol"]) for each in field(stack, "EndpointSpec.Ports")
    ]
    assert ports == [(1, "tcp"), (1, "udp"), (2, "tcp")]


def test_only_used_networks_are_created_and_a_bridge_is_an_overlay():
    networks = "networks: {a: {driver: bridge}, b: {external: true}, unused: {driver: macvlan}}"
    stack = specs(web("networks: [a, b]", networks))
    assert [(each.name, each.spec and each.spec["Driver"]) for each in stack.networks] == [
        ("b", None),
        ("shop_a", "overlay"),
    ]


def test_a_link_is_an_alias_and_volumes_from_shares_named_volumes():
    other = "  db: {image: db, volumes: ['data:/data']}\nvolumes: {data: {}}"
    stack = specs(web("links: ['db:sql'], volumes_from: ['db:ro']", other))
    assert field(stack, "Networks", "db") == on_default("db", "sql")
    assert field(stack, "Mounts") == [field(stack, "Mounts", "db")[0] | {"ReadOnly": True}]


def test_a_pull_policy_keeps_the_digest():
    policies = ("missing", "if_not_present", "never", "always", "daily")
    keeps = [specs(web(f"pull_policy: {each}")).services[0].keeps_digest for each in policies]
    assert keeps == [True, True, True, False, False]


def test_only_a_path_that_must_not_be_created_is_required():
    strict = "{type: bind, source: /srv/b, target: /b, bind: {create_host_path: false}}"
    stack = specs(web(f"volumes: ['/srv/a:/a', {strict}]"))
    assert stack.services[0].required_paths == ("/srv/b",)
    assert not stack.notes


def test_an_anonymous_volume_keeps_its_options():
    stack = specs(
        web("volumes: [{type: volume, target: /a, volume: {nocopy: true, labels: [a=b]}}]")
    )
    assert field(stack, "Mounts")[0]["VolumeOptions"] == {"NoCopy": True, "Labels": {"a": "b"}}


# -- Configs and secrets


def test_files_are_versioned_unless_they_are_named_or_external():
    rest = """\
  debug: {image: a, profiles: [debug], configs: [inactive]}
configs:
  unused: {content: a}
  inactive: {content: a}
  named: {content: a, name: shared}
  used: {external: true}
  other: {external: true}
"""
    stack = specs(web("configs: [used]", rest))
    assert [(each.name, each.is_versioned, bool(each.spec)) for each in stack.files] == [
        ("shop_unused", True, True),
        ("shared", False, True),
        ("used", False, False),
    ]
    assert stack.inactive_services == ["shop_debug"]


@pytest.mark.parametrize(
    ("content", "mode", "kind", "mode_in_container"),
    [
        ("text", 0o644, "config", 0o444),
        ("#!/bin/sh", 0o755, "config", 0o555),
        ("text", 0o600, "secret", 0o444),
        ("-----BEGIN EC PRIVATE KEY-----", 0o644, "secret", 0o444),
    ],
)
def test_a_small_read_only_file_is_deployed(content, mode, kind, mode_in_container):
    path = write(f"conf/{'long' * 30}.conf", content, mode)
    mount = f"volumes: ['./{path}:/etc/a:ro']"
    stack = specs(web(mount, f"  b: {{image: b, {mount}}}"))
    [file] = stack.files
    assert (file.kind, file.content, file.is_versioned) == (kind, content.encode(), True)
    assert len(file.name) <= 64
    target = {"Name": "/etc/a", "UID": "0", "GID": "0", "Mode": mode_in_container}
    assert field(stack, f"{kind.title()}s") == [{"File": target, f"{kind.title()}Name": file.name}]
    assert field(stack, "Mounts") is None


# -- depends_on


@pytest.mark.parametrize(
    ("keys", "mode", "policy"),
    [
        ("restart: always, deploy: {update_config: {}}", JOB, {"Condition": "none"}),
        ("deploy: {mode: global, rollback_config: {}}", {"GlobalJob": {}}, {"Condition": "none"}),
        ("restart: on-failure", JOB, {"Condition": "on-failure", "MaxAttempts": 3}),
        ("restart: 'on-failure:7'", JOB, {"Condition": "on-failure", "MaxAttempts": 7}),
    ],
)
def test_a_service_whose_completion_is_awaited_is_a_job(keys, mode, policy):
    stack = specs(web(keys, AWAITS_WEB))
    job, app = stack.by_name["shop_web"], stack.by_name["shop_app"]
    assert (job.is_implied_job, app.is_implied_job) == (True, False)
    assert (field(stack, "Mode"), field(stack, "RestartPolicy")) == (mode, policy)
    assert not job.spec.keys() & {"UpdateConfig", "RollbackConfig"}
    assert app.depends_on == {"shop_web": "service_completed_successfully"}


def test_an_explicit_job_stays_as_it_is():
    stack = specs(web("deploy: {mode: replicated-job}", AWAITS_WEB))
    assert not stack.by_name["shop_web"].is_implied_job
    assert field(stack, "RestartPolicy") is None


def test_only_the_dependencies_that_can_be_awaited_remain():
    rest = """\
  a: {image: a, depends_on: [b, db]}
  b: {image: a, depends_on: [a, b]}
  db: {image: a}
  debug: {image: a, profiles: [debug]}
"""
    stack = specs(web("depends_on: {a: {}, debug: {}, gone: {required: false}}", rest))
    assert {each.key: list(each.depends_on) for each in stack.services} == {
        "web": ["shop_a"],
        "a": ["shop_db"],
        "b": [],
        "db": [],
    }
    assert [each.line for each in stack.warnings] == [4, 5, 6, 6]


# -- Refusals


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("services: {web: {build: .}}", "has no image, and deploy does not build one"),
        ("services: {web: {image: '${A:-}'}}", "has no image"),
        ("services: {web: {image: '${A}'}}", "the variable A is not set"),
        ("services: {web: {image: 'web:${A:-}'}}", "the tag of its image is empty"),
        ("services: {web: {image: 'example/Web:1'}}", "not a valid reference"),
        ("services: {web: {image: 'Example/web@sha256:12'}}", "not a valid reference"),
        ("services: {a.b: {image: a}}", "does not accept the name shop_a.b"),
        (f"services: {{{'a' * 59}: {{image: a}}}}", "more than 63 characters"),
        (web("networks: [a]"), "the network a is not defined"),
        (web("volumes: ['data:/a']"), "the volume data is not defined"),
        (web("secrets: [a]"), "the secret a is not defined"),
        (web("configs: ['${A}']"), "the variable A is not set"),
        (web("networks: [a.b]", "networks: {a.b: {}}"), "does not accept the name shop_a.b"),
        (web("", "networks: {default: {driver: macvlan}}"), "with the driver macvlan"),
        (web("", "networks: {default: {name: host}}"), "host is a network of the Engine"),
        (web("", "networks: {default: {ipam: {config: [{subnet: a}]}}}"), "invalid address"),
        (web("ports: ['80:1']", "  b: {image: b, ports: ['79-81:2']}"), "80/tcp is already"),
        (web("ports: ['80:1', '80:2']"), "80/tcp is already"),
        (web("ports: [{target: 1, published: 70000}]"), "up to 65535"),
        (web("environment: ['A={{.Task.slot}}']"), ".Task has ID, Name, Slot"),
        (web("ports: [80], deploy: {endpoint_mode: dnsrr}"), "cannot publish an ingress port"),
        (web("deploy: {endpoint_mode: dns}"), "did you mean dnsrr?"),
        (web("volumes: ['/a:data']"), "must be an absolute path"),
        (web("volumes: [{type: bind, target: /a}]"), "must be an absolute path"),
        (web("volumes: [{type: bind, source: '', target: /a}]"), "must be an absolute path"),
        (web("volumes: [{type: volume, target: ''}]"), "must be an absolute path"),
        (web("secrets: [source: '']"), "has no source"),
        (web("", "secrets: {a: {environment: ''}}"), "secret"),
        (web("volumes: [{type: npipe, source: a, target: /a}]"), "unknown value"),
        (web("volumes: [{type: tmpfs, source: a, target: /a}]"), "cannot have a source"),
        (web("volumes: ['data:/a']", "volumes: {data: {name: a/b}}"), "the name a/b"),
        (web("volumes_from: [b]", "  b: {image: b, volumes: [/a]}"), "only the named volumes"),
        (web("deploy: {placement: {constraints: [node.role=worker]}}"), "this constraint"),
        (web("deploy: {placement: {constraints: ['node.role == ']}}"), "this constraint"),
        (web("mem_limit: 512"), "at least 4 MiB"),
        (web("cpus: 0.0001"), "at least 0.001"),
        (web("cpus: .inf"), "cpus"),
        (web("cpus: 1, deploy: {resources: {limits: {cpus: 2}}}"), "cpus differs from"),
        (web("deploy: {mode: global, replicas: 1}"), "cannot be combined"),
        (web("deploy: {mode: job}"), "unknown value"),
        (web("deploy: {rollback_config: {failure_action: stop}}"), "unknown value"),
        (web("deploy: {update_config: {max_failure_ratio: 2}}"), "between 0 and 1"),
        (web("deploy: {update_config: {delay: -1s}}"), "cannot be negative"),
        (web("healthcheck: {interval: 5us}"), "at least 1ms"),
        (web("oom_score_adj: 2000"), "at most 1000"),
        (web("", "configs: {a: {file: empty}}"), "cannot store an empty config"),
        (web("", "configs: {a: {content: ''}}"), "cannot store an empty config"),
        (web("", "secrets: {a: {file: large}}"), "smaller than 500 KiB"),
        (web("", "secrets: {a: {}}"), "has no content"),
        (web("", "configs: {a: {content: a, name: a_}}"), "does not accept the name a_"),
        (web("volumes: ['./empty:/a:ro']"), "not empty"),
        (web('volumes: ["./a\\0:/a"]'), "path on this computer"),
        (web("volumes: ['./large:/a:ro']"), "smaller than 500 KiB"),
        (web("volumes: ['./app.db:/app/app.db']"), "a volume cannot be one file"),
        (web("volumes: ['./a.conf:/a.conf:ro']"), "./a.conf does not exist"),
        (
            web("secrets: [a, {source: b, target: a}]", "secrets: {a: &a {external: true}, b: *a}"),
            "a is mounted twice",
        ),
    ],
    ids=lambda value: value[-40:],
)
def test_what_the_engine_would_refuse_is_one_problem_with_a_line(text, expected):
    write("empty", "")
    write("large", "x" * 500 * 1024 if "large" in text else "")
    [problem] = problems(text)
    assert expected in str(problem)
    assert problem.line


def test_all_problems_are_reported_at_once_and_in_order():
    text = """\
services:
  db:
    image: db
    volumes: [data:/data]
    deploy: {replicas: 2}
  web:
    image: ${IMAGE}
    ports: ["127.0.0.1:80:80"]
    cpuset: "0"
volumes: {data: {}}
"""
    found = problems(text)
    assert [each.line for each in found] == [2, 7, 8, 9, None]
    assert "replicas: 1" in found[0].hint
    assert found[-1].message == (
        "an override file can fix 2 of these problems: add --print-fixes to print it"
    )
