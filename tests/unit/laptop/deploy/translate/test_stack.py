"""What is translated although Docker's client does not, and what is refused in advance.

tests/contract/test_stack_specs.py compares the other keys with that client.
"""

from __future__ import annotations

import base64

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
        ("shm_size: 1g, volumes: [/dev/shm]", "Mounts", [{"Type": "volume", "Target": "/dev/shm"}]),
        ("network_mode: bridge", "Networks", None),
        ("platform: linux/arm64/v8", "Placement.Constraints", ["node.platform.arch == aarch64"]),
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


def test_a_seccomp_profile_is_sent_with_the_service():
    write("profile.json", '{\n  "defaultAction": "SCMP_ACT_LOG"\n}')
    seccomp = field(specs(web("security_opt: ['seccomp:./profile.json']")), "Privileges.Seccomp")
    assert seccomp["Mode"] == "custom"
    assert base64.b64decode(seccomp["Profile"]) == b'{"defaultAction":"SCMP_ACT_LOG"}'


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


def test_a_link_is_an_alias():
    stack = specs(web("links: ['db:sql']", "  db: {image: db}"))
    assert field(stack, "Networks", "db") == on_default("db", "sql")


def test_a_pull_policy_keeps_the_digest():
    policies = ("missing", "if_not_present", "never", "always", "daily")
    found = [specs(web(f"pull_policy: {each}")).services[0].pull_policy for each in policies]
    assert found == ["missing", "missing", "missing", "always", "always"]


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
        ("restart: on-failure", JOB, {"Condition": "on-failure"}),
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


def test_a_dependency_that_is_not_required_may_be_missing():
    rest = "  db: {image: a}\n  debug: {image: a, profiles: [debug]}"
    optional = "debug: {required: false}, gone: {required: false}"
    stack = specs(web(f"depends_on: {{db: {{}}, {optional}}}", rest))
    assert list(stack.by_name["shop_web"].depends_on) == ["shop_db"]


# -- Refusals


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("services: {web: {user: me}}", "has no image"),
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
        (web("", "networks: {default: {driver: macvlan}}"), "with the driver macvlan"),
        (web("", "networks: {default: {name: host}}"), "host is a network of the Engine"),
        (web("", "networks: {default: {ipam: {config: [{subnet: a}]}}}"), "invalid address"),
        (web("ports: ['80:1']", "  b: {image: b, ports: ['80:2']}"), "80/tcp is already"),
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
        (web("volumes: [{type: volume, target: /a, volume: {subpath: a}}]"), "have a subpath"),
        (web("depends_on: [a]", "  a: {image: a, links: [web]}"), "web -> a -> web"),
        (web("depends_on: [web]"), "web -> web"),
        (web("depends_on: [a]", "  a: {image: a, profiles: [b]}"), "profile is not selected"),
        (web("deploy: {replicas: 1000000000}"), "at most 10000"),
        (web("ports: ['1-1000', '2001-3000']"), "more than 1024 ports"),
        (web("ports: ['8000-8003:80']"), "cannot choose a free port from 8000-8003"),
        (web("ports: ['80:80']", "networks: {default: {internal: true}}"), "are all internal"),
        (web("ports: ['22:22']"), "need port 22/tcp for SSH"),
        (web("ports: [{target: 1, published: 2377, mode: host}]"), "need port 2377/tcp"),
        (web("ports: ['4789:1/udp']"), "need port 4789/udp"),
        (web("ports: ['53:53/udp']"), "need port 53/udp"),
        (web("ports: ['8500:8500']"), "need port 8500/tcp"),
        (web("volumes: ['db:/a']", "volumes: {db: {driver_opts: {device: $PWD/a}}}"), "computer"),
        (web("volumes: ['db:/a']", "volumes: {db: {driver_opts: {device: ./a}}}"), "computer"),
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
        (web("volumes: ['./empty:/a']"), "mount it read-only"),
        (web('volumes: ["./a\\0:/a"]'), "path on this computer"),
        (web("volumes: ['./large:/a']"), "mount it read-only"),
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


@pytest.mark.parametrize(
    "text", ["", "# nothing\n", "services:", "services: {}", "volumes: {a: }", web("profiles: [a]")]
)
def test_a_stack_without_services_is_refused(text):
    [problem] = problems(text)
    assert ("--profile" if "profiles" in text else "undeploy") in problem.hint


def test_a_port_is_free_if_the_nodes_need_it_only_with_another_protocol_or_as_a_target():
    ports = field(specs(web("ports: ['22:22/udp', '2222:22', '4789:1']")), "EndpointSpec.Ports")
    assert [each["PublishedPort"] for each in ports] == [22, 2222, 4789]


def test_a_problem_of_a_whole_service_is_not_reported_in_the_override():
    [problem] = problems("services:\n  web: {init: true}", "\n\nservices: {web: {user: me}}")
    assert (problem.file, problem.line) == ("compose.yaml", 2)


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
