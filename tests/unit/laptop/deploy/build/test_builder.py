"""Building, with a script in place of `docker`. tests/contract/test_builder.py has the real one."""

from __future__ import annotations

import atexit
import contextlib
import gzip
import io
import json
import os
import shutil
import subprocess
import tarfile
import time
from pathlib import Path

import pytest
from docker.utils.build import exclude_paths

from nodeagent.core.errors import HostError, RefusedError, SpecError
from nodeagent.laptop import ignore_files
from nodeagent.laptop.deploy.build import builder
from nodeagent.laptop.deploy.build.build_tags import BuildTags
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ignore_patterns import Wildcard
from nodeagent.machine.docker import layer_cache
from nodeagent.machine.docker.command import find_buildx
from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.manifests import digest_of
from nodeagent.machine.linux.files import LocalFiles

#: `docker A B …` runs the script `A-B`, in the directory that has its files.
DOCKER = """#!/bin/sh
cd "${0%/*}"
echo "$*" >> calls
if [ "$3" = --help ]; then . "./$1-help"; else . "./$1-$2"; fi
"""
ANSWERS = {
    "buildx-help": "echo Usage: docker buildx bake --allow",
    "buildx-inspect": "",
    "buildx-bake": "cat > baked; env > variables",
    "image-inspect": "cat image",
    "image-ls": "cat tags",
    "image-rm": "",
    "save---": "cat archive",
}
BASE, CODE = b"base" * 500, b"code" * 300
LAYERS = [digest_of(BASE), digest_of(CODE)]
IMAGE = {"Id": "sha256:1", "Os": "linux", "Architecture": "amd64", "RootFS": {"Layers": LAYERS}}
AMD64 = ["linux/amd64"]


@pytest.fixture(autouse=True)
def docker(tmp_path, monkeypatch):
    directory = tmp_path / "bin"
    write({"docker": DOCKER, "image": json.dumps([IMAGE]), **ANSWERS}, directory)
    (directory / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr(atexit, "register", lambda _: None)
    (tmp_path / "work/shop").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work/shop")
    return directory


def write(files, directory=Path()):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def build(services, *keys, rest="", platforms=AMD64):
    write({"compose.yaml": f"services: {services}\n{rest}"})
    project = read_project([Path("compose.yaml")], {})
    assert not project.problems
    directory = ClusterDirectory(Path("demo"), LocalFiles())
    return builder.build_images(
        project, dict.fromkeys(keys or ["web"], platforms), directory, print
    )


def baked(docker):
    services = json.loads((docker / "baked").read_text())["services"]
    return {key: service["build"] for key, service in services.items()}


# -- What buildx is given


@pytest.mark.parametrize(
    ("section", "key", "expected"),
    [
        ("{args: [PRICE, UNSET, 'B=$$x']}", "args", {"PRICE": "$$5", "B": "$$x"}),
        ("{ssh: [default, 'k=./key']}", "ssh", {"default": None, "k": "HERE/key"}),
        ("'https://example.com/a.git#main'", "context", "https://example.com/a.git#main"),
        ("{platforms: [linux/riscv64]}", "platforms", AMD64),
        ("{cache_to: [a/b, 'ref=a,type=registry', type=gha]}", "cache_to", ["type=gha"]),
        ("{provenance: true}", "provenance", None),
    ],
)
def test_a_section_reaches_buildx(docker, section, key, expected):
    write({".env": "PRICE='$5'"})
    build(f"{{web: {{build: {section}}}}}")
    found = json.dumps(baked(docker)["web"].get(key)).replace(os.getcwd(), "HERE")
    assert json.loads(found) == expected


def test_an_included_build_has_its_own_directory_and_variables(docker):
    write({"api/c.yaml": "services: {web: {build: {args: [A]}}}", "api/.env": "A=1"})
    build("{}", rest="include: [api/c.yaml]")
    assert baked(docker)["web"]["context"] == os.path.abspath("api")
    assert baked(docker)["web"]["args"] == {"A": "1"}


def test_equal_sections_are_built_once_and_get_none_of_the_users_tags(docker):
    same = "{image: mine, build: {tags: [mine]}}"
    images = build(f"{{a: {same}, b: {same}, c: {{build: c}}, d: {{build: d}}}}", "a", "b", "c")
    assert list(images) == ["a", "b", "c"]
    assert list(baked(docker)) == ["a", "c"]
    assert "mine" not in (docker / "baked").read_text()


def test_a_secret_from_the_env_file_is_in_no_argument(docker):
    write({".env": "WORD=sesame"})
    build("{web: {build: {secrets: [a]}}}", rest="secrets: {a: {environment: WORD}}")
    assert "=sesame\n" in (docker / "variables").read_text()
    assert "sesame" not in (docker / "calls").read_text()


@pytest.mark.parametrize(
    ("section", "words"),
    [
        ("{args: {A: '${MISSING:?}'}}", "MISSING"),
        ("{no_cache: perhaps}", "no_cache"),
        ("{secrets: [absent]}", "absent"),
        ("{additional_contexts: {a: 'service:absent'}}", "absent"),
    ],
)
def test_a_wrong_section_is_refused_with_its_line_when_it_is_built(docker, section, words):
    with pytest.raises(SpecError, match=f"compose.yaml:1: service web: .*{words}"):
        build(f"{{web: {{build: {section}}}}}")
    assert not (docker / "baked").exists()


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        ({"buildx-help": "exit 1"}, "DOCKER_HOST"),
        ({"buildx-help": "echo Usage: docker COMMAND"}, "DOCKER_HOST"),
        ({"buildx-bake": "exit 1"}, "failed"),
        ({"image": json.dumps([{**IMAGE, "Architecture": "arm64"}])}, "linux/arm64"),
    ],
)
def test_a_build_is_refused(docker, answers, words):
    write(answers, docker)
    with pytest.raises(RefusedError, match=words):
        build("{web: {build: .}}")


# -- Secret files


@pytest.mark.parametrize(
    ("section", "context", "ignore_file"),
    [
        (".", ".", ".dockerignore"),
        ("..", "..", "../.dockerignore"),
        ("{dockerfile: ../elsewhere/App}", ".", "../elsewhere/App.dockerignore"),
        ("{context: app, additional_contexts: {all: ..}}", "..", "../.dockerignore"),
    ],
)
def test_no_secret_file_is_in_a_context(section, context, ignore_file):
    private = [".env", "tls.key", "demo/secrets.json", "user data [1]", "old/a.backup", "id"]
    write(dict.fromkeys(private, "PASSWORD=hunter2hunter2") | {"dist/app": "", "app/a": ""})
    earlier = [Path("user data [1]"), Wildcard(Path("old"), "*.backup")]
    ignore_files.keep_out(LocalFiles(), "them", earlier, print)
    for name in (".dockerignore", ".gitignore"):
        write({name: Path(name).read_text() + "dist\n"})  # the user's line, right below ours
    write({"../elsewhere/App.dockerignore": "*.log\n"})
    services = f"{{web: {{build: {section}}}, other: {{build: {{ssh: [k=id]}}}}}}"
    build(services, "web", "other", rest="secrets: {a: {file: tls.key}}")

    lines = [line for line in Path(ignore_file).read_text().splitlines() if line[0] != "#"]
    sent = {os.path.relpath(Path(context, name)) for name in exclude_paths(context, lines)}
    assert sent.isdisjoint(private)
    assert ("dist/app" in sent) == (ignore_file != ".dockerignore")


def test_nothing_is_built_if_an_ignore_file_cannot_be_written(docker):
    Path(".dockerignore").mkdir()
    with pytest.raises(RefusedError, match=r"\.dockerignore"):
        build("{web: {build: .}}")
    assert not (docker / "baked").exists()


# -- Images


def test_the_configuration_has_only_what_a_container_inherits(docker):
    kept = {"Cmd": ["a"], "Shell": ["bash"], "Healthcheck": {"Test": ["NONE"]}, "StopSignal": "2"}
    labels = {"com.docker.compose.project": "shop", "own": ""}
    config = {**kept, "Labels": labels, "Hostname": "a1", "Image": "b2", "User": "", "Env": None}
    write({"image": json.dumps([{**IMAGE, "Config": config}])}, docker)
    [found] = builder.find_local_image("shop:1", AMD64).configs
    assert json.loads(found)["config"] == {**kept, "Labels": {"own": ""}}


@pytest.mark.parametrize("answer", ["exit 1", "echo '[]'", "echo text", "exec sleep 100"])
def test_no_image_is_found_in_a_docker_that_fails_or_hangs(docker, monkeypatch, answer):
    monkeypatch.setattr(builder, "LOOKUP_TIMEOUT_S", 0.01 if "sleep" in answer else 60)
    write({"image-inspect": answer}, docker)
    assert builder.find_local_image("shop:1", AMD64) is None


def test_no_image_is_found_without_docker(monkeypatch):
    monkeypatch.setenv("PATH", "/nonexistent")
    assert builder.find_local_image("shop:1", AMD64) is None


def test_a_local_image_must_have_every_platform():
    with pytest.raises(RefusedError, match="linux/arm64"):
        builder.find_local_image("shop:1", [*AMD64, "linux/arm64"])


def blobs(*contents):
    return {f"blobs/{digest_of(each).replace(':', '/')}": each for each in contents}


def oci(compress):
    """Return the blobs of the image: its layers, its configuration and its manifest."""
    config = manifests.encode({"rootfs": {"diff_ids": LAYERS}})
    layers = [compress(BASE), compress(CODE)]
    first, *others = (
        {"mediaType": "any", "digest": digest_of(it), "size": len(it)} for it in (config, *layers)
    )
    manifest = {"mediaType": manifests.MANIFEST, "config": first, "layers": others}
    return [*layers, config, manifests.encode(manifest)]


def zstd(content):
    if not shutil.which("zstd"):
        pytest.skip("zstd is not installed")
    return subprocess.run(["zstd"], input=content, capture_output=True, check=True).stdout


def tar(files):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as file:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.pax_headers = len(content), {"size": str(len(content))}
            file.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


def read_code(image):
    with image.open_layers({digest_of(CODE)}) as [layer]:
        assert (layer.digest, layer.size) == (digest_of(CODE), len(CODE))
        return gzip.decompress(b"".join(layer.read_gzipped()))


@pytest.mark.parametrize(
    "files",
    [
        pytest.param(lambda: {"a/json": b"{}", "a/layer.tar": BASE, "b/layer.tar": CODE}, id="20"),
        pytest.param(lambda: blobs(*oci(bytes)), id="classic store"),
        pytest.param(lambda: blobs(*oci(gzip.compress)), id="gzip, manifest last"),
        pytest.param(lambda: blobs(*oci(gzip.compress)[::-1]), id="gzip, manifest first"),
        pytest.param(lambda: blobs(*oci(zstd)), id="zstd"),
    ],
)
def test_a_layer_is_read_from_docker_save(docker, files):
    write({"archive": tar(files())}, docker)
    assert read_code(builder.find_local_image("shop:1", AMD64)) == CODE


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        ({"archive": tar(blobs(BASE))}, f"left out the layer {digest_of(CODE)}"),
        ({"archive": tar(blobs(CODE))[:2000]}, "incomplete"),
        ({"archive": b"text" * 500}, "docker save"),
        ({"save---": "echo no space left >&2; exit 1"}, "no space left"),
    ],
)
def test_a_layer_that_docker_does_not_deliver_is_an_error(docker, answers, words):
    write(answers, docker)
    with pytest.raises(HostError, match=words):
        read_code(builder.find_local_image("shop:1", AMD64))


def test_the_cache_replaces_docker_save_unless_it_is_damaged(docker):
    with contextlib.ExitStack() as held:
        cache = layer_cache.lock_cache(LocalFiles(), "shop", held)
        assert layer_cache.lock_cache(LocalFiles(), "shop", held) is None
    layout, contents = cache.prepare("web", AMD64[0]), oci(gzip.compress)
    index = json.dumps({"manifests": [{"digest": digest_of(contents[-1])}]})
    write(blobs(*contents, b"of an earlier build"), layout)
    write({"removed-service/blobs/sha256/a": ""}, cache.path)
    labels = "BuildKit version: v0.26.2\n org.mobyproject.buildkit.worker.executor: containerd"
    bake = f"echo '{index}' > {layout}/index.json"
    write({"buildx-inspect": f"echo '{labels}'", "buildx-bake": bake}, docker)

    image = build("{web: {build: .}}")["web"]
    assert f'"dest={layout}"' in (docker / "calls").read_text()
    assert {it.read_bytes() for it in cache.path.glob("*/blobs/*/*")} == set(contents[:2])
    assert read_code(image) == CODE

    [name] = blobs(contents[1])
    write({layout / name: gzip.compress(b"other"), docker / "archive": tar(blobs(CODE))})
    assert read_code(image) == CODE
    assert not (layout / name).exists()


@pytest.mark.parametrize(("engine", "can_add_layout"), [("26.1.5+dfsg1", True), ("25.0.3", False)])
def test_the_engines_version_counts_if_buildkit_has_none(docker, engine, can_add_layout):
    """As Debian's Engine answers."""
    lines = ["Driver:  docker", "BuildKit version: v0.0.0+unknown"]
    lines.append(" org.mobyproject.buildkit.worker.executor: containerd")
    answers = {"buildx-inspect": "\n".join(f"echo '{line}'" for line in lines)}
    write(answers | {"version---format={{.Server.Version}}": f"echo {engine}"}, docker)
    assert find_buildx().can_add_layout == can_add_layout


@pytest.mark.parametrize("is_complete", [True, False])
def test_one_build_stays_and_those_that_other_commands_use(docker, is_complete):
    own = BuildTags("shop", is_complete)
    in_use, latest = (name.partition(":")[2] for name in own.new("web"))
    previous, killed = "web-1-5-0123abcd", "web-1-5-4567abcd-in-use"
    running = f"web-1-{int(time.time())}-89abcdef-in-use"
    write({"tags": "\n".join([in_use, latest, previous, killed, running, "mine"])}, docker)
    own.clean_up()
    removed = (docker / "calls").read_text().rpartition("-- ")[2].split()
    expected = {in_use, killed, previous if is_complete else latest}
    assert {name.partition(":")[2] for name in removed} == expected
