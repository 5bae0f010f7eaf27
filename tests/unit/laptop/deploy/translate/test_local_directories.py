"""What replaces a mount of a directory of the project."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from nodeagent.laptop.deploy.build.directories import CHUNK_BYTES
from nodeagent.machine.image_store.references import directory_digest
from nodeagent.shared.service_fields import differences
from tests.unit.laptop.deploy.build.test_directories import unpack
from tests.unit.laptop.deploy.translate.projects import field, problems, specs, track, web, write

KEY = "-----BEGIN PRIVATE KEY-----\nMIIE\n"
#: As release 0.7.0 has printed it.
OLD_OVERRIDE = """\
services:
  web:
    volumes:
      - "data-c2bbd0:/data"
      - {"type": "tmpfs", "target": "/conf", "read_only": true}
      - "./conf/a:/conf/a:ro"
volumes:
  data-c2bbd0: {}
"""


def mount_at(stack, target, service="web"):
    return next(each for each in field(stack, "Mounts", service) if each["Target"] == target)


def files_at(stack, target):
    mount = mount_at(stack, target)
    assert (mount["Type"], mount["ReadOnly"]) == ("bind", True)
    return unpack(stack.directories[directory_digest(mount["Source"])])


def secrets_of(stack):
    contents = {each.name: each.content for each in stack.files if each.kind == "secret"}
    return {it["File"]["Name"]: contents[it["SecretName"]] for it in field(stack, "Secrets") or ()}


# -- Read-only


@pytest.mark.parametrize("mount", ["/srv:ro", "/docker-entrypoint-initdb.d"])
def test_a_new_file_is_a_change_that_the_plan_names(mount):
    text, target = web(f"volumes: ['./site:{mount}']"), mount.removesuffix(":ro")
    write("site/a", "1")
    before = specs(text).services[0].spec
    write("site/b/c", "2", 0o600)
    stack = specs(text)
    assert files_at(stack, target) == {"a": b"1", "b": None, "b/c": b"2"}
    after = stack.services[0].spec
    assert list(map(str, differences(before, after))) == [f"volumes {target} (files): changed"]
    [added] = differences(specs(web()).services[0].spec, after)
    assert str(added) == f"volumes {target}: none → the project's files"


@pytest.mark.parametrize("content", [b"", bytes(600_000)], ids=["empty", "large"])
def test_a_file_that_cannot_be_a_config_is_packed(content):
    write("geo.mmdb", content)
    stack = specs(web("volumes: ['./geo.mmdb:/geo:ro']"))
    assert files_at(stack, "/geo") == {mount_at(stack, "/geo")["Source"].split("/")[-1]: content}


@pytest.mark.parametrize(
    ("target", "size", "is_tracked"),
    [
        ("/docker-entrypoint-initdb.d/1.sql", 1, False),
        ("/docker-entrypoint-initdb.d/dump.sql", 600_000, False),
        ("/etc/caddy/Caddyfile", 1, True),
        ("/usr/local/etc/php/php.ini", 1, True),
    ],
)
def test_a_file_that_is_only_read_by_convention_needs_no_ro(target, size, is_tracked):
    write("file", b"x" * size)
    track(*["file"] * is_tracked)
    plain, read_only = (specs(web(f"volumes: ['./file:{target}{it}']")) for it in ("", ":ro"))
    assert plain.services[0].spec == read_only.services[0].spec
    assert ("The file ./file is mounted read-only." in plain.notes) == (size == 1)


@pytest.mark.parametrize(
    ("name", "target", "content", "is_tracked"),
    [
        pytest.param("wg0.conf", "/etc/wireguard/wg0.conf", "x", False, id="untracked"),
        pytest.param("users.json", "/etcd/users.json", "x", True, id="elsewhere"),
        pytest.param("acme.json", "/etc/traefik/acme.json", "{}", True, id="data"),
        pytest.param("state.json", "/etc/app/state.json", "", True, id="empty"),
    ],
)
def test_a_file_that_may_be_written_is_refused(name, target, content, is_tracked):
    write(name, content)
    track(*[name] * is_tracked)
    assert "on this computer" in problems(web(f"volumes: ['./{name}:{target}']"))[0].message


def test_nested_mounts_get_mount_points_and_hide_what_is_there():
    for path in (
        "app/main.js",
        "app/modules/big",
        "app/uploads/photo",
        "app/zone",
        "a.conf",
        "x/y",
    ):
        write(path, "text")
    mounts = [
        *("./app:/app:ro", "/app/modules", "./app/uploads:/app/uploads", "./x:/app/lib/x:ro"),
        *("./a.conf:/app/etc/a.conf:ro", "/etc/localtime:/app/zone:ro", "/run/a.sock:/app/a.sock"),
    ]
    keys = f"volumes: {mounts}, tmpfs: /app/tmp, secrets: [{{source: s, target: /app/s}}]"
    assert files_at(specs(web(keys, "secrets: {s: {content: word}}")), "/app") == {
        "main.js": b"text",
        **dict.fromkeys(["modules", "uploads", "lib", "lib/x", "etc", "tmp"]),
        **dict.fromkeys(["etc/a.conf", "zone", "a.sock", "s"], b""),
    }


def test_the_whole_project_is_deployed_without_its_secrets():
    private = {
        ".env": "DB_PASSWORD=correct-horse\n",
        ".env.production": "API_TOKEN=battery-staple\n",
        "word": "hush",
        "tls/site": KEY,
        "tls/site.p12": "binary",
        "account.json": '{"key": "-----BEGIN PRIVATE KEY-----\\n' + "A" * 64 + '"}',
    }
    public = {".env.example": "DB_PASSWORD=x\n", "pem.js": 'a = "-----BEGIN PRIVATE KEY-----";'}
    cluster = dict.fromkeys(["demo/machines.txt", "demo/secrets.json", "lib/.git"], "keys")
    for path, text in (private | public | cluster).items():
        write(path, text)
    track("pem.js")
    stack = specs(web("volumes: ['.:/app:ro']", "secrets: {word: {file: word}}"))
    assert secrets_of(stack) == {f"/app/{path}": text.encode() for path, text in private.items()}
    found = files_at(stack, "/app")
    assert found.pop("compose.yaml")
    assert found == {
        **dict.fromkeys(private, b""),
        **{path: text.encode() for path, text in public.items()},
        **dict.fromkeys(["demo", "lib", "tls"]),
    }


def test_a_project_that_is_also_the_cluster_directory_keeps_its_keys():
    for path in ("cluster.yaml", "secrets.json", "worker.yaml", "a.backup", "known_hosts"):
        write(path, "text")
    stack = specs(web("volumes: ['.:/app:ro']"))
    assert (list(files_at(stack, "/app")), stack.files) == (["cluster.yaml", "compose.yaml"], [])


def test_files_that_are_mounted_as_secrets_are_secrets():
    write("private/token", "hush")
    stack = specs(web("volumes: ['./private:/run/secrets:ro']"))
    assert files_at(stack, "/run/secrets") == {"token": b""}
    assert secrets_of(stack) == {"/run/secrets/token": b"hush"}


@pytest.mark.parametrize(
    ("mounts", "expected"),
    [
        (["./tls:/tls:ro"], "tls/large is private, and too large"),
        (["./tls/large:/key:ro"], "tls/large is private, and too large"),
        (["./keys:/keys:ro"], "more than 100 private files"),
        (["./.git:/git:ro"], "is never deployed"),
        (["./dist:/srv:ro"], "./dist does not exist"),
        (["./www:/www:ro", "/www/a/b"], "./www/a is a file"),
        (["./www:/{{www:ro"], "would take for a template"),
        (["./data:/data", "./data/db:/db"], "shares files with ./data"),
    ],
)
def test_a_directory_that_cannot_be_deployed_is_refused(mounts, expected):
    write("tls/large", bytes(CHUNK_BYTES - 20) + KEY.encode())  # the marker spans two chunks
    for path in ("www/a", ".git/HEAD", *(f"keys/{number}" for number in range(101))):
        write(path, KEY)
    assert expected in problems(web(f"volumes: {mounts}"))[0].message


def test_a_volume_inside_a_read_only_directory_stays_shared():
    write("www/index", "text")
    mounts = "'./www:/www:ro', './www/acme:/acme'"
    [problem] = problems(web(f"volumes: [{mounts}]"))
    [item] = re.findall("`- (.*?)`", problem.hint)
    stack = specs(web(f"volumes: [{mounts}, {item}]"))
    assert mount_at(stack, "/www/acme")["Source"] == mount_at(stack, "/acme")["Source"]


# -- Writable


def test_an_old_override_file_changes_nothing_and_can_be_removed():
    write("conf/a", "text")
    write("data/photo", "text")
    text = web("volumes: ['./data:/data', './conf:/conf:ro']")
    old = specs(text, OLD_OVERRIDE)
    assert [each["Type"] for each in field(old, "Mounts")] == ["volume", "tmpfs"]
    assert (old.directories, old.services[0].local_volumes) == ({}, [])
    assert any("swarm.yaml lists the files of /conf" in note for note in old.notes)
    assert mount_at(specs(text), "/data") == mount_at(old, "/data")


def test_the_choice_of_a_volume_applies_to_all_mounts_of_the_directory():
    write("data/photo", "text")
    rest = "  db: {image: a, volumes: ['./data:/in:ro']}\nvolumes: {data-c2bbd0: {name: kept}}"
    stack = specs(web("volumes: ['data-c2bbd0:/data']", rest))
    [volume] = stack.by_name["shop_db"].local_volumes
    assert (mount_at(stack, "/in", "db")["Source"], volume.has_files) == ("kept", False)


@pytest.mark.parametrize(
    ("paths", "has_files"),
    [([], False), (["data/.gitkeep", "data/a/.gitignore"], False), (["data/a/b"], True)],
)
def test_placeholders_are_not_files(paths, has_files):
    for path in paths:
        write(path, "")
    if paths and not has_files:
        track(*paths)
    [volume] = specs(web("volumes: ['./data:/data']")).services[0].local_volumes
    assert (volume.name, volume.has_files) == ("shop_data-c2bbd0", has_files)


@pytest.mark.parametrize("state", ["present", "deleted", "linked"])
def test_files_that_git_tracks_never_become_a_volume(state):
    write("a[1]/main.ex", "code")
    track("a[1]")
    if state == "deleted":
        shutil.rmtree("a[1]")
    Path("link").symlink_to("a[1]")
    source = "./link" if state == "linked" else "./a[1]"
    assert "git tracks" in problems(web(f"volumes: ['{source}:/app']"))[0].message
