"""The override file of `--print-fixes`, and the other printed fixes, followed exactly."""

from __future__ import annotations

import re

import pytest

from nodeagent.laptop.deploy.translate.fixes import override_file
from nodeagent.machine.image_store.references import directory_path
from tests.unit.expect import assert_golden
from tests.unit.laptop.deploy.translate.projects import (
    field,
    problems,
    project,
    specs,
    track,
    web,
    write,
)

SHOP = """\
services:
  web:
    image: web:1
    cpu_shares: 512
    environment: {PASSWORD: $PASSWORD}
    ports: ["127.0.0.1:9000:9000", "443:443/udp", {target: 22, published: 2222, mode: host}]
    volumes:
      - ./uploads:/data
      - ./site.conf:/etc/site.conf
      - ${HOME}/.netrc:/root/.netrc
      - ./conf.d:/etc/conf.d
      - /etc/localtime:/etc/localtime:ro
  db:
    image: db:1
    ports: ["127.0.0.1:5432:5432"]
    volumes:
      - ./postgres:/var/lib/postgresql/data
      - ${PWD}/uploads/:/uploads:ro
"""


def fixed(text, **variables):
    return specs(text, override_file(project(text, **variables)), **variables)


def sources(stack, service="web"):
    return {each["Target"]: each.get("Source") for each in field(stack, "Mounts", service)}


def test_the_override_explains_each_change_and_makes_the_stack_deployable():
    for path in ("site.conf", "conf.d/a", "conf.d/b/c"):
        write(path, "text")
    track("conf.d")
    write("../home/.netrc", "text", 0o600)
    assert_golden("deploy-print-fixes.yaml", override_file(project(SHOP, PASSWORD="secret")))
    stack = fixed(SHOP, PASSWORD="secret")
    assert sources(stack)["/data"] == sources(stack, "db")["/uploads"]
    assert sources(stack)["/etc/localtime"] == "/etc/localtime"
    assert sources(stack)["/etc/conf.d"] == directory_path(*stack.directories)
    assert [each["File"]["Name"] for each in field(stack, "Configs")] == ["/etc/site.conf"]
    assert [each["File"]["Name"] for each in field(stack, "Secrets")] == ["/root/.netrc"]
    ports = field(stack, "EndpointSpec.Ports")
    assert [(each["PublishedPort"], each["PublishMode"]) for each in ports] == [
        *((443, "ingress"), (2222, "host"))
    ]
    assert field(stack, "EndpointSpec", "db") == {}


def test_a_volumes_name_depends_only_on_its_path(monkeypatch):
    paths = ["./a/b", "./a-b", "./A/b", "../a/b", "./数据", "./$$a: #b"]
    mounts = [f"{{type: bind, source: '{path}', target: /{n}}}" for n, path in enumerate(paths)]
    together = sources(fixed(web(f"volumes: [{', '.join(mounts)}]", "volumes: {a-b: {}}")))
    assert len({*together.values(), "shop_a-b"}) == len(paths) + 1
    write("../elsewhere/deeper/shop/.keep", "")
    monkeypatch.chdir("../elsewhere/deeper/shop")
    for mount in mounts:
        assert sources(fixed(web(f"volumes: [{mount}]"))).items() <= together.items()


def test_paths_of_an_included_file_are_relative_to_the_project():
    write("part/a.conf", "text")
    write("part/compose.yaml", web("volumes: ['./a.conf:/a.conf', './data:/data']"))
    stack = fixed("include: [part/compose.yaml]")
    assert [each.content for each in stack.files] == [b"text"]
    assert sources(stack)["/data"].startswith("shop_part-data-")


def test_a_directory_with_files_is_never_replaced_with_a_volume():
    write("app/main.go", "package main")
    assert "# No changes." in override_file(project(web("volumes: ['./app:/app']")))


def test_further_fixes_are_not_saved_over_the_first():
    first = override_file(project(web("cpu_shares: 1")))
    second = override_file(project(web("cpu_shares: 1, cpuset: '0'"), first))
    assert "cpu_shares" not in second
    assert "deploy CLUSTER compose.yaml swarm.yaml swarm-2.yaml\n" in second
    assert "save them as swarm-2.yaml" in " ".join(second.replace("#", "").split())


def test_the_file_that_the_shell_has_emptied_for_the_output_is_suggested():
    write("swarm.yaml", "")
    assert "compose.yaml swarm.yaml\n" in override_file(project(web("cpu_shares: 1")))


@pytest.mark.parametrize(
    "text",
    [
        web("cpu_shares: 512, memswap_limit: 1g"),
        web("deploy: {mode: replicated-job, update_config: {delay: 1s}}"),
        web("networks: {default: {interface_name: a}}", "networks: {default: {enable_ipv6: true}}"),
        "services: {'on': {extends: base}, base: {image: a, cpuset: '0', ports: ['[::1]:1:1']}}",
    ],
)
def test_keys_that_only_tune_a_service_are_removed(text):
    assert "--print-fixes" in problems(text)[-1].message
    fixed(text)


@pytest.mark.parametrize(
    ("mounts", "files"),
    [
        pytest.param(["${HOME}/app/data:/data"], [], id="home directory"),
        pytest.param(["~/data:/data"], [], id="tilde"),
        pytest.param(["${HOME}/app.yml:/app.yml"], [], id="missing file in the home directory"),
        pytest.param(["./default.vcl:/etc/varnish/default.vcl"], [], id="unusual suffix"),
        pytest.param(["./init:/docker-entrypoint-initdb.d"], [], id="missing scripts"),
        pytest.param(["./site:/site:ro"], [], id="nothing to read"),
        pytest.param(["./app.yml:/config"], [], id="missing file"),
        pytest.param(["./.env:/app/.env"], [], id="missing hidden file"),
        pytest.param(
            ["~/.ssh:/keys:ro"], ["../home/.ssh/config"], id="files in the home directory"
        ),
    ],
)
def test_no_empty_volume_replaces_a_path_that_may_be_for_something_else(mounts, files):
    for path in files:
        write(path, "text")
    text = web(f"volumes: {mounts}")
    found = problems(text)
    assert len(found) == len(mounts)
    assert all("for a path on the nodes, write it in full" in each.hint for each in found)
    assert problems(text, override_file(project(text))) == found


def test_a_port_that_a_service_on_the_nodes_network_may_need_is_not_removed():
    proxy = "  proxy: {image: a, network_mode: host}"
    text = web("ports: ['127.0.0.1:8080:80', '25:25']", proxy)
    override = override_file(project(text))
    assert "still reach" not in override
    [problem] = problems(text, override)
    assert "if proxy connects to it" in problem.hint
    assert "web:80" in problem.hint


def test_only_mail_ports_move_to_host_mode():
    ports = field(fixed(web("ports: ['25:25', '80:80', '2587:587']")), "EndpointSpec.Ports")
    assert [each["PublishMode"] for each in ports] == ["host", "ingress", "host"]


@pytest.mark.parametrize("networks", ["{a.b: {}, a-b: {}}", "{a.b: {name: x.y}, a-b: {name: x-y}}"])
def test_a_network_with_a_dotted_name_is_renamed_and_stays_separate(networks):
    stack = fixed(web("networks: [a.b, a-b]", f"networks: {networks}"))
    assert len({each.name for each in stack.networks}) == 2


def test_the_fix_for_a_service_without_a_network_keeps_it_cut_off():
    [problem] = problems(web("network_mode: none"))
    [network] = specs(web(*re.findall("`(.*?)`", problem.hint))).networks
    assert network.spec
    assert network.spec["Internal"]


def test_what_remains_is_listed_without_values():
    text = "services:\n  a: {user: $USER}\n  b: {image: 'B:$TOKEN', cpuset: $TOKEN}"
    override = override_file(project(text, TOKEN="hunter2"))
    closing = " ".join(override.partition("cannot fix")[2].replace("#", "").split())
    for expected in ("has no image", "USER is not set", "not a valid reference"):
        assert expected in closing
    assert "hunter2" not in override


def test_a_file_without_problems_gets_an_override_that_changes_nothing():
    assert fixed(web()).services[0].spec == specs(web()).services[0].spec


@pytest.mark.parametrize(
    ("text", "replaced"),
    [
        ('    ports:\n      - "127.0.0.1:69:69/udp"\n', '- "127.0.0.1:69:69/udp"'),
        ('    ports:\n      - "25:25"\n', '- "25:25"'),
        ("    volumes: [data:/data]\n", ""),
        ("    networks: [back]\n", ""),
        ("    secrets: [word]\n", ""),
    ],
)
def test_the_fix_in_a_message_can_be_pasted(text, replaced):
    write("PATH", "text")
    text = f"services:\n  web:\n    image: a\n{text}"
    for snippet in re.findall("`(.*?)`", problems(text)[0].hint):
        text = text.replace(replaced, snippet) if snippet.startswith("-") else text + snippet
    specs(text)
