"""Registries that change or fail, logins, and changes that a Swarm cannot apply."""

from __future__ import annotations

import json
import re

from tests import programs
from tests.campaigns.deploy.planned import PRIVATE_IMAGE, changes, restarting, service
from tests.lab.observers import secret_searches
from tests.lab.rig import images
from tests.lab.standins import registry
from tests.lab.standins.terminal import type_in_terminal

# -- Registries


def test_an_image_changes_only_visibly(site):
    lab, image = site.owner.lab, f"{registry.ENDPOINT}/moving:1"
    registry.push(lab, images.box_archive(), image)
    follows, keeps = (
        service(f"image: '{image}'"),
        service(f"image: '{image}', pull_policy: missing"),
    )
    site.write("images", {"follows": follows, "keeps": keeps})
    first = site.deploy("images")
    registry.push(lab, registry.rebuilt(images.box_archive(), site.laptop.home / "new.tar"), image)

    for failure in ("REJECT", "DROP"):  # it is down, and it hangs
        rule = f"OUTPUT -p tcp --dport {registry.ENDPOINT.partition(':')[2]} -j {failure}"
        before = site.services("images")
        site.server.sh(f"iptables -I {rule}")
        try:
            assert "no registry gave a digest" in site.laptop.must(site.command("images"))
        finally:
            site.server.sh(f"iptables -D {rule}")
        assert site.services("images") == before

    plan = site.deploy("images")
    assert (restarting(plan), changes(plan["follows"])) == ({"follows"}, ["image"])
    assert plan["keeps"]["image"] == first["keeps"]["image"] != plan["follows"]["image"]


def test_a_credential_helper_is_asked_and_no_secret_is_in_a_file_or_a_command_line(site):
    """The laptop's programs are traced, with all that they start and all that they write."""
    home, (name, password) = site.laptop.home, registry.ACCOUNT.split(":")
    (home / "keychain").write_text(json.dumps({"Username": name, "Secret": password}))
    helper = home / "bin/docker-credential-lab"
    helper.write_text(f'#!/bin/sh\n[ "$1 $(cat)" = "get {registry.ENDPOINT}" ] && cat keychain\n')
    helper.chmod(0o755)
    site.configure_docker({"credHelpers": {registry.ENDPOINT: "lab"}})
    image = f"{registry.ENDPOINT}/helped:1"  # no node has it, so they need the login
    registry.push(site.owner.lab, images.box_archive(), image)
    secrets = {"secret": "the-canary-of-a-secret", "variable": "the-canary-of-a-value"}
    secrets["login"] = f'"password":"{password}"'  # as it is sent, in base64
    (home / ".env").write_text(f"WORD={secrets['secret']}\nVALUE={secrets['variable']}\n")
    web = service(f"image: '{image}', secrets: [word], environment: [VALUE]")
    site.write("helped", {"web": web}, "secrets: {word: {environment: WORD}}")

    strace = programs.need("strace", package="strace")
    options = "-f --seccomp-bpf -y -s 1000000 -e trace=execve,write,writev,pwrite64 -o trace"
    said = site.laptop.must(f"{strace} {options} {site.command('helped')}")
    (home / ".env").unlink()
    assert site.run_in("helped_web", "cat /run/secrets/word") == secrets["secret"]
    calls = (home / "trace").read_text().splitlines()
    is_in_memory = re.compile(r"\d+ +\w+\(\d+<(pipe|socket):").match
    (home / "seen").mkdir()
    (home / "seen/calls").write_text("\n".join(call for call in calls if not is_in_memory(call)))
    (home / "seen/output").write_text(said)
    (home / "seen/journal").write_text(site.server.journal())
    (home / "seen/files").write_text(site.server.sh("find /tmp /var/tmp -type f | xargs -r cat"))
    wanted = {name: value.encode() for name, value in secrets.items()}
    assert any(secrets["variable"] in call for call in calls), "the trace has the request"
    assert secret_searches.search(wanted, home / "seen") == {}
    assert [file for file in (home / "seen").iterdir() if password in file.read_text()] == []


# -- Refusals. Each file also has an ordinary change, which must not be applied.


def test_what_is_external_and_missing_is_created_with_the_printed_commands(site):
    web = service("networks: [shared], secrets: [word], configs: [page]")
    top = "networks: {shared: {external: true}}, secrets: {word: {external: true}},"
    site.write("external", {"a": service(), "web": web}, top + "configs: {page: {external: true}}")
    (site.laptop.home / "FILE").write_text("content")
    for command in site.refused(
        "external", "no network shared", "no secret word", "no config page"
    ):
        site.laptop.must(command)
    site.deploy("external")
    assert site.run_in("external_web", "cat /run/secrets/word /page") == "content" * 2


def test_an_empty_tag_is_refused(site):
    site.write("tag", {"web": service("image: 'box:${TAG:-}'")})
    assert site.laptop.type(f"{site.command('tag')} --plan").endswith("exit 78")


def test_a_new_mode_is_applied_with_the_printed_commands(site):
    site.write("mode", {"a": service(), "web": service(), "agent": service()})
    site.deploy("mode")
    everywhere = service("deploy: {mode: global}")
    site.write("mode", {"a": service("user: '1'"), "web": everywhere, "agent": everywhere})
    for command in site.refused("mode", "from replicated to global"):
        site.laptop.must(command)
    assert len(site.tasks("mode")["web"]) == 2


def test_new_options_of_a_network_a_volume_or_a_secret_need_a_new_name(site):
    def write(network, volume, secret):
        web = service("networks: [back], volumes: ['data:/data'], secrets: [word]")
        device = "type: tmpfs, device: tmpfs"
        top = f"networks: {{back: {{{network}}}}}, secrets: {{word: {{{secret}}}}},"
        top += f"volumes: {{data: {{driver_opts: {{{device}, {volume}}}}}"
        site.write("options", {"a": service(f"labels: {{a: '{secret}'}}"), "web": web}, top)

    write("", "o: size=1m}", "name: first, content: one")
    site.deploy("options")
    write("internal: true", "o: size=2m}", "name: first, content: two")
    words = ("`internal`", "`driver_opts`", "another content", "a new `name`")
    assert site.refused("options", *words) == []
    write("internal: true, name: back2", "o: size=2m}, name: data2", "name: second, content: two")
    site.deploy("options")
    assert site.server.sh("docker network inspect -f {{.Internal}} back2") == "true"
    assert "size=2048k" in site.run_in("options_web", "grep /data /proc/mounts")
    assert site.run_in("options_web", "cat /run/secrets/word") == "two"
    site.assert_unchanged("options")


def test_a_secret_of_dockers_client_is_not_changed_either(site):
    """Its content cannot be read, so only the Swarm can refuse, which it does before any change."""
    site.server.sh("printf one | docker secret create earlier -")
    web = service("secrets: [word]")
    site.write("earlier", {"web": web}, "secrets: {word: {name: earlier, content: two}}")
    said = site.laptop.type(site.command("earlier"))
    assert said.endswith("exit 3")
    assert "a new `name`" in " ".join(said.split())
    assert site.services("earlier") == {}
    assert site.server.sh("docker network ls -qf name=earlier_") == ""
    site.write("earlier", {"web": web}, "secrets: {word: {name: earlier, content: one}}")
    site.deploy("earlier")


def test_a_network_that_compose_has_left_is_removed_with_the_printed_command(site):
    site.server.sh("docker network create left_default")
    site.write("left", {"web": service()}, "networks: {default: {driver: bridge}}")
    for command in site.refused("left", "a bridge network of one node"):
        site.laptop.must(command)
    site.deploy("left")


def test_the_port_of_a_renamed_service_is_freed_with_the_printed_command(site):
    web = service("ports: ['8099:80'], deploy: {endpoint_mode: vip}")
    site.write("renamed", {"old": web})
    site.deploy("renamed")
    site.write("renamed", {"new": web})
    for command in site.refused("renamed", "renamed_old publishes the port 8099/tcp"):
        site.laptop.must(command)
    assert list(site.tasks("renamed")) == ["new"]


# -- In a terminal


def test_a_plan_a_refusal_and_a_failure_fit_80_columns(site):
    def show(options, exit_code):
        screen = type_in_terminal(site.laptop, f"{site.command('screen')} {options}")
        print(*screen.lines, sep="\n")
        assert (screen.exit_code, screen.broken_lines) == (exit_code, [])
        assert "WAITING" not in screen.words
        return screen.words

    def write(*keys, word="one"):
        web = service("secrets: [a_long_name_for_the_database_password], expose: [80]", *keys)
        top = f"secrets: {{a_long_name_for_the_database_password: {{content: {word}}}}}"
        site.write("screen", {"web": web, "worker": service("depends_on: [web]", *keys)}, top)

    write()
    show("", 0)
    write("deploy: {mode: global}")
    show("--plan", 3)
    write(f"image: '{PRIVATE_IMAGE}', command: cat /absent", word="two")
    show("--plan", 0)
    assert "cat: can't open '/absent'" in show("", 3)
