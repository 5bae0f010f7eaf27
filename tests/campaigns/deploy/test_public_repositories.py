"""Counts the public repositories with `build:` whose plan `deploy` accepts without an edit.

public_repositories.yaml lists them. PUBLIC_REPOSITORIES is a directory with a clone of each, named
OWNER+NAME. With -s, each outcome and every refusal are printed.

None of their code runs. The Swarm is simulated, and the registries and the builder are stand-ins:
buildx only reads its input, and each image is empty. A real image can have files where a writable
directory is mounted, which is refused, so the outcomes mention those directories.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodeagent.cli import main
from nodeagent.commands.messages import say, say_on_stderr
from nodeagent.core.errors import Exit
from nodeagent.laptop.deploy.build import builder
from nodeagent.laptop.deploy.complete.images import name_of
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker import command
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.swarm.nodes import NodeDescription
from tests.lab.clusters import cluster
from tests.lab.rig import conda
from tests.unit.laptop.deploy.build.stores import Stores, local_image
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

SAMPLES = yaml.safe_load(Path(__file__).with_name("public_repositories.yaml").read_text())
#: Each stage includes those before it, and sets the variables that Compose names in this message.
STAGES = {
    "as cloned": r"(?!)",
    "set up": r"required variable (\w+)",  # it also has the repository's env files
    "all variables": r'The \\?"(\w+)\\?" variable is not set',  # a warning
    "printed fixes": r"(?!)",  # it also has the override file of --print-fixes
}
BEFORE = "94270d71"  # 0.7.0, which cannot build
TRANSLATE = """
import os, sys
from pathlib import Path
from nodeagent.core.errors import SpecError
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.stack import translate
def values(option):
    return [Path(word) for flag, word in zip(sys.argv, sys.argv[1:]) if flag == option]
try:
    translate(read_project(values("-f"), os.environ, env_files=values("--env-file")))
    print("accepted")
except SpecError:
    pass
"""


def run(*words, **options):
    return subprocess.run(words, capture_output=True, text=True, check=False, **options)


class PrintingBuildx:
    """Like a real build, it fails if buildx rejects the input, or if a Dockerfile is missing."""

    can_add_layout = False

    def __init__(self, program):
        self.program = program

    def bake(self, text, arguments, variables):
        words = (self.program, "bake", "--print", "--file=-", *arguments)
        result = run(*words, input=text, env=os.environ | variables)
        if result.returncode:
            print(result.stderr)
            return False
        targets = yaml.safe_load(result.stdout)["target"].values()
        local = [it for it in targets if it["context"][0] == "/" and "dockerfile-inline" not in it]
        files = [Path(it["context"], it["dockerfile"]) for it in local]
        missing = [os.path.relpath(each) for each in files if not each.is_file()]
        print(*(f"{each} is missing\n" for each in missing), sep="", end="")
        return not missing


class Site(SimulatedSwarm):
    """A new cluster of three nodes. Its registries have each image, unless it can be built."""

    def __init__(self, root, patch, buildx):
        super().__init__(*WORKERS)
        amd64 = NodeDescription({"Platform": {"Architecture": "x86_64", "OS": "linux"}})
        self.nodes = {name: replace(it, description=amd64) for name, it in self.nodes.items()}
        self.buildable = set()
        (root / "demo").mkdir(parents=True)
        (root / "demo/cluster.yaml").write_text("")
        self.cluster = replace(
            Stores(list(self.nodes.values()), root, patch).cluster,
            directory=ClusterDirectory(root / "demo", LocalFiles()),
            say=say,
            say_aside=say_on_stderr,
        )
        for name, stand_in in {
            "commands.deploy.open_cluster": lambda *_, **__: self.cluster,
            "commands.deploy.logins_for": self._log_in,
            "laptop.services.ask_manager": lambda *_: (None, *self.read_swarm()),
            "laptop.deploy.target.DeployTarget": lambda *_: self,
        }.items():
            patch.setattr(f"nodeagent.{name}", stand_in)
        patch.setattr(atexit, "register", lambda _: None)
        patch.setattr(command, "find_buildx", lambda: PrintingBuildx(buildx))
        patch.setattr(command, "inspect_image", lambda *_: {"Os": "linux", "Architecture": "amd64"})
        patch.setattr(builder, "local_image", lambda *_: local_image(b"built"))
        patch.setattr(builder, "find_local_image", lambda *_: None)

    def ask_registries(self, logins):
        self.digests = dict.fromkeys(logins, f"sha256:{'1' * 64}")
        self.answers = dict.fromkeys(
            self.buildable, RegistryAnswer(error="denied", is_refused=True)
        )
        return super().ask_registries(logins)

    def _log_in(self, stack, _cluster):
        self.buildable = {name_of(it) for it in stack.services if it.build_policy != "never"}
        return {}


def deploy(words, root, buildx):
    """Return whether the command succeeds, and its output."""
    with (
        tempfile.TemporaryFile("w+") as output,
        pytest.MonkeyPatch.context() as patch,
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(output),
    ):
        Site(root, patch, buildx)
        code = main(["deploy", str(root / "demo"), *words])
        output.seek(0)
        return code == Exit.OK, output.read()


def copy_env_files(repository):
    """A file without an example is created empty."""
    for name, example in repository.get("env_files", {}).items():
        Path(name).write_bytes(Path(example).read_bytes() if example else b"")


def set_variables(words, compose, patch, pattern):
    """Give a value to each variable that Compose names in such a message; return its verdict."""
    while True:
        result = run(compose, *words, "config", "-q")
        names = {each for each in re.findall(pattern, result.stderr) if not os.environ.get(each)}
        if not names:
            return not result.returncode
        for name in sorted(names):
            is_path = re.search(r"(PATH|DIR|ROOT|FOLDER)$", name)
            patch.setenv(name, f"/srv/{name.lower()}" if is_path else str(2000 + len(os.environ)))


def outcomes(repository, root, patch, programs):
    """Yield each stage with the programs that accept it, and with the output of `deploy`."""
    compose, buildx, before = programs
    words = repository.get("options", "-f docker-compose.prod.yml").split()
    for stage, pattern in STAGES.items():
        if stage == "set up":
            copy_env_files(repository)
        elif stage == "printed fixes":
            is_printed, override = deploy([*words, "--print-fixes"], root / "fixes", buildx)
            Path("fixes.yaml").write_text(override if is_printed else "services: {}")
            words += ["-f", "fixes.yaml"]
        accepted = {"Compose": set_variables(words, compose, patch, pattern)}
        accepted["now"], output = deploy([*words, "--plan"], root / stage, buildx)
        if stage == "all variables":  # what it refuses here, it refuses earlier too
            earlier = run(sys.executable, "-Pc", TRANSLATE, *words, env=os.environ | before)
            assert not earlier.returncode, earlier.stderr
            accepted["before"] = "accepted" in earlier.stdout
        yield stage, [name for name in accepted if accepted[name]], output


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Compose, buildx, and the variables that select the earlier release."""
    if not os.environ.get("PUBLIC_REPOSITORIES"):
        pytest.skip("PUBLIC_REPOSITORIES is not set")
    source = tmp_path_factory.mktemp("before")
    unpack = f'git archive {BEFORE} nodeagent | tar -x -C "$0"'
    assert not run("sh", "-c", unpack, source, cwd=cluster.PROJECT).returncode
    return conda.compose(), conda.buildx(), {"PYTHONPATH": str(source)}


@pytest.mark.parametrize("sample", SAMPLES)
def test_plans_of_public_repositories_are_accepted(sample, programs, tmp_path):
    clones, counts = Path(os.environ["PUBLIC_REPOSITORIES"]).absolute(), Counter()
    for name, repository in SAMPLES[sample].items():
        clone, root = clones / name.replace("/", "+"), tmp_path / name.partition("/")[0]
        assert run("git", "-C", clone, "rev-parse", "HEAD").stdout.strip() == repository["commit"]
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(shutil.copytree(clone, tmp_path / name, symlinks=True))
            for variable in set(os.environ) - {"PATH"}:
                patch.delenv(variable)
            own = {"HOME": root, "PWD": Path.cwd(), "DOCKER_HOST": f"unix://{tmp_path}/no-engine"}
            for variable, value in own.items():
                patch.setenv(variable, str(value))
            for stage, accepting, output in outcomes(repository, root, patch, programs):
                counts.update((stage, each) for each in accepting)
                print(f"== {name}, {stage}: accepted by {', '.join(accepting) or 'none'}")
                lines = output.splitlines()
                if "now" in accepting:
                    lines = [each for each in lines if "becomes the volume" in each]
                print(*(f"   {each}\n" for each in lines), sep="", end="", flush=True)
        shutil.rmtree(root)
    for stage in STAGES:
        print(f"{stage}: {counts[stage, 'now']} accepted, {counts[stage, 'Compose']} by Compose")
    print(f"{BEFORE}: {counts['all variables', 'before']} accepted")
    assert counts["set up", "now"] > counts["all variables", "before"]
