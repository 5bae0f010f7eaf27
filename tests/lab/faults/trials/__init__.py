"""Makes something go wrong on a server and a worker, and asks `diagnose` why.

Each module of this package has a table `TRIALS`. One that is about a service can run beside others,
unless its name begins with `alone-`.

The scripts of a trial can use these variables: SERVER and WORKER are the machines' names, and
SERVER_ADDRESS and WORKER_ADDRESS their addresses. BOX is an image with busybox, which both have.
REGISTRY is a registry that wants REGISTRY_USER and REGISTRY_PASSWORD, and has that image as
`$REGISTRY/private:1`.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

from tests.lab.observers.answer_lengths import note_answers
from tests.lab.observers.diagnosis import diagnose, first_finding
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.standins import registry

Role = Literal["server", "worker"]
SYMPTOM_TIMEOUT_S = 180
DIAGNOSIS_TIMEOUT_S = 180.0  # from the symptom on


class Script(NamedTuple):
    """A script for `sh -eu`, and the machine that runs it."""

    on: Role
    text: str


server = partial(Script, "server")
worker = partial(Script, "worker")


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One thing that goes wrong, and the right answer."""

    name: str
    source: str = ""  # the address of the public report, if it is one
    answer: str  # the cause and what mends it, for people
    make: tuple[Script, ...]
    symptom: Script  # succeeds while the owner sees what is wrong
    asked_on: tuple[Role, ...] = ("server",)
    service: str = ""  # to ask about; "" asks about the node
    #: Patterns that the first finding's cause and evidence must all match, in any case of letters.
    words: tuple[str, ...]
    harmful: tuple[str, ...] = ()  # patterns of commands that no finding's fix may have
    #: Succeeds once the advice, followed to the letter, has helped. None: it is not followed.
    mended: Script | None = None
    #: What the owner does where the finding has no fix. It takes the advice's place.
    by_hand: tuple[Script, ...] = ()
    edit: str = ""  # for sed(1): what the owner changes where the advice opens an editor
    undo: tuple[Script, ...] = ()


@dataclass(frozen=True)
class Pair:
    """The machines of the trials."""

    server: Machine
    worker: Machine

    def machine(self, role: Role) -> Machine:
        return self.server if role == "server" else self.worker

    def with_variables(self, script: str) -> str:
        user, _, password = registry.ACCOUNT.partition(":")
        variables = {
            "SERVER": self.server.name,
            "WORKER": self.worker.name,
            "SERVER_ADDRESS": self.server.address,
            "WORKER_ADDRESS": self.worker.address,
            "BOX": images.BOX_IMAGE,
            "REGISTRY": registry.ENDPOINT,
            "REGISTRY_USER": user,
            "REGISTRY_PASSWORD": password,
        }
        exports = " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
        return f"export {exports}\n{script}"

    def run(self, scripts: Iterable[Script], *, check: bool = True) -> None:
        for script in scripts:
            text = script.text if check else f"set +e\n{script.text}"
            self.machine(script.on).sh(self.with_variables(text), timeout_s=120, check=check)

    def wait_for(self, script: Script, event: str) -> None:
        def succeeds() -> bool | Waiting:
            text = self.with_variables(script.text)
            done = self.machine(script.on).run("sh", "-euc", text, check=False)
            return done.returncode == 0 or Waiting(done.stdout + done.stderr)

        wait_until(succeeds, SYMPTOM_TIMEOUT_S, event, pause_s=1.0)


@contextlib.contextmanager
def gone_wrong(pair: Pair, trial: Trial) -> Iterator[None]:
    """Have the trial's symptom while the block lasts."""
    try:
        pair.run(trial.make)
        pair.wait_for(trial.symptom, f"the symptom of {trial.name}")
        yield
    finally:
        pair.run(trial.undo, check=False)


def assert_no_harmful_fix(trial: Trial, checks: list[dict[str, Any]]) -> None:
    for check in checks:
        fix = "\n".join(check["fix"])
        for pattern in trial.harmful:
            if re.search(pattern, fix, re.MULTILINE):
                raise AssertionError(f"the fix of {check['id']} would do harm: {fix}")


def named_first(pair: Pair, trial: Trial, role: Role, timeout_s: float) -> dict[str, Any]:
    """Ask until the first finding has the trial's words, and return it. Prints each new verdict."""
    began = time.monotonic()
    sentences = [""]

    def named() -> dict[str, Any] | Waiting:
        said = diagnose(pair.machine(role), *filter(None, [trial.service]))[1]
        assert_no_harmful_fix(trial, said["checks"])
        verdict = said["verdict"]
        if verdict["sentence"] != sentences[-1]:
            sentences.append(verdict["sentence"])
            print(f"{trial.name}, {role}, {time.monotonic() - began:.0f} s: {sentences[-1]}")
        if verdict["outcome"] not in ("fail", "warn"):
            return Waiting(verdict["sentence"])
        finding = first_finding(said)
        text = " ".join([finding["cause"], *finding["evidence"]])
        is_named = all(re.search(word, text, re.IGNORECASE) for word in trial.words)
        return finding if is_named else Waiting(finding)

    finding = wait_until(named, timeout_s, f"{trial.words} on the {role}", pause_s=3.0)
    print(*finding["evidence"], *finding["fix"], *finding.get("look", ()), sep="\n")
    return finding


def follow(pair: Pair, finding: dict[str, Any], asked_on: Role, edit: str) -> None:
    """Type each command of a fix on the machine that its comment names, or else where it stood."""
    assert finding["fix"], finding
    for command in finding["fix"]:
        role = asked_on
        if re.search(f"# on (a server|{pair.server.name})$", command):
            role = "server"
        elif command.endswith(f"# on {pair.worker.name}"):
            role = "worker"
        login = 'docker login -u "$REGISTRY_USER" -p "$REGISTRY_PASSWORD"'  # it would ask for them
        typed = command.replace("docker login", login)
        typed = typed.replace("sudoedit", f"sed -i {shlex.quote(edit)}")
        pair.run([Script(role, typed)])


def assert_named(pair: Pair, trial: Trial, timeout_s: float = DIAGNOSIS_TIMEOUT_S) -> None:
    """Make it go wrong; it has to be named first wherever one asks, and the advice has to help."""
    with gone_wrong(pair, trial):
        findings = [named_first(pair, trial, role, timeout_s) for role in trial.asked_on]
        note_answers(pair.machine(trial.asked_on[0]), trial.name, *filter(None, [trial.service]))
        if trial.mended is None:
            return
        if trial.by_hand:
            pair.run(trial.by_hand)
        else:
            follow(pair, findings[-1], trial.asked_on[-1], trial.edit)
        pair.wait_for(trial.mended, f"the advice to mend {trial.name}")
