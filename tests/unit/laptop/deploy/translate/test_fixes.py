"""The override file of `--print-fixes`, and the other printed fixes, followed exactly."""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from nodeagent.laptop.deploy.translate.fixes import override_file
from tests.unit.expect import assert_golden
from tests.unit.laptop.deploy.translate.projects import field, problems, project, specs, web, write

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
      - ./conf.d:/etc/conf.d:ro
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
    for path in ("uploads/a.png", "site.conf", "conf.d/a", "conf.d/b/c", "postgres/PG_VERSION"):
        write(path, "text")
    write("../home/.netrc", "text", 0o600)
    assert_golden("deploy-print-fixes.yaml", override_file(project(SHOP, PASSWORD="secret")))
    stack = fixed(SHOP, PASSWORD="secret")
    assert sources(stack)["/data"] == sources(stack, "db")["/uploads"]
    assert sources(stack)["/etc/localtime"] == "/etc/localtime"
    assert [each["File"]["Name"] for each in field(stack, "Configs")] == [
        *("/etc/conf.d/a", "/etc/conf.d/b/c", "/etc/site.conf")
    ]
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


def test_a_missing_file_does_not_become_a_volume():
    text = web("volumes: ['./app.yml:/etc/app.yml', './conf.d:/etc/conf.d', './a.org:/www']")
    override = override_file(project(text))
    assert "create it before you deploy" in " ".join(override.replace("#", "").split())
    write("app.yml", "text")
    assert list(sources(specs(text, override))) == ["/etc/conf.d", "/www"]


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


def test_init_scripts_still_run_although_their_directory_is_writable():
    write("init/1.sql", "CREATE TABLE a ();")
    stack = fixed(web("volumes: ['./init:/docker-entrypoint-initdb.d']"))
    assert [each["File"]["Name"] for each in field(stack, "Configs")] == [
        "/docker-entrypoint-initdb.d/1.sql"
    ]


def test_a_writable_directory_of_settings_is_deployed_once_it_is_read_only():
    write("caddy/Caddyfile", "example.com")
    [problem] = problems(web("volumes: ['./caddy:/etc/caddy']"))
    assert "add `:ro`" in problem.hint
    [file] = fixed(web("volumes: ['./caddy:/etc/caddy:ro']")).files
    assert file.content == b"example.com"


@pytest.mark.parametrize(
    ("mounts", "files"),
    [
        pytest.param(["${HOME}/app/data:/data"], [], id="home directory"),
        pytest.param(["~/data:/data"], [], id="tilde"),
        pytest.param(["${HOME}/app.yml:/app.yml"], [], id="missing file in the home directory"),
        pytest.param(["./www:/www:ro", "./www/challenge:/challenge"], ["www/a"], id="nested"),
        pytest.param(["./data:/data", "./data/db:/db"], [], id="nested data"),
        pytest.param(["./default.vcl:/etc/varnish/default.vcl"], [], id="unusual suffix"),
        pytest.param(["./init:/docker-entrypoint-initdb.d"], [], id="missing scripts"),
        pytest.param(["./site:/site:ro"], [], id="nothing to read"),
        pytest.param(["./site:/site:ro"], [f"site/{n}.png" for n in range(11)], id="many files"),
        pytest.param([".:/app"], ["main.py"], id="source code"),
        pytest.param(["./sites:/etc/nginx/sites"], ["sites/default"], id="settings"),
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


def test_the_printed_command_copies_a_directory(tmp_path):
    write("my files/a/b", "text")
    (tmp_path / "volume").mkdir()
    override = override_file(project(web(f"volumes: ['./my files:{tmp_path}/volume']")))
    command = "\n".join(re.findall(r"# {3,}(tar .*|nodeagent exec .*)", override))
    write(
        "bin/nodeagent", '#!/bin/sh\n[ "$1 $3 $4" = "exec shop_web --" ] && shift 4 && "$@"', 0o755
    )
    subprocess.run(["sh", "-c", command], env={"PATH": f"bin:{os.environ['PATH']}"}, check=True)
    assert (tmp_path / "volume/a/b").read_text() == "text"


@pytest.mark.parametrize(
    ("text", "replaced"),
    [
        ("    volumes:\n      - ./data:/data\n", "- ./data:/data"),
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
