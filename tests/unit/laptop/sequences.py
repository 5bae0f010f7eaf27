"""Plays a seeded sequence of the laptop's commands and of accidents, and returns the harm done.

Two colleagues have a copy of the directory each. Their commands are typed on the real command line,
and reach the machines of `cluster_model.py`, which have no guards of their own.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import io
import random
import re
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml

from nodeagent.commands.parser import make_parser
from nodeagent.core.errors import Exit, NodeagentError
from nodeagent.laptop import user_data
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push import serial
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Files
from nodeagent.spec import editing, spec
from tests.unit.cached_functions import cache_results
from tests.unit.fakes import PKI, FakeClock, FakeFiles
from tests.unit.keyboard import Keyboard
from tests.unit.laptop.cluster_model import (
    BAD_OPTION,
    KEYS,
    NEW_DIGEST,
    OLD_DIGEST,
    Node,
    RollingUpdate,
    Service,
    settings_of,
)
from tests.unit.laptop.nodes import Killed, Laptop, keys_of, secrets_for

NAMES = ("alder", "birch", "cedar", "elm", "fir", "hazel")
UPDATES = "updates: {window: 'Sun 02:00-05:00'}\n"
STEPS = 7  # of one sequence, before the cluster is repaired


class _InTurn(Executor):
    """Takes the place of ThreadPoolExecutor, so that a seed always plays the same."""

    def __init__(self, _max_workers: int = 0, **_options: Any) -> None:
        pass

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except NodeagentError as error:
            future.set_exception(error)
        return future


@functools.cache
def _parser(verb: str) -> argparse.ArgumentParser:
    return make_parser([verb])


@dataclass
class _Command:
    """One command that runs, and what its owner has named."""

    words: Sequence[str]
    laptop: Laptop
    may_change: set[str]  # host names
    may_reset: set[str]
    accident: str = ""
    calls_left: int = 0  # before the accident
    is_killed: bool = False
    is_overtaken: bool = False  # another command has installed a spec while this one ran


@dataclass
class _Copy:
    laptop: Laptop
    seen_values: set[object] = field(default_factory=lambda: {None})  # of `reaper.after`


class Sequencer:
    """One cluster, and what happens to it."""

    def __init__(self, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.random = random.Random(seed)
        self.log: list[str] = []
        first = self._make_cluster()
        self.model, self.shell = first.model, first.shell
        self.copies = [_Copy(first), _Copy(first.clone())]
        self.running: list[_Command] = []  # the last one is at work
        self.edits = 0
        self.last_exit_code = 0
        self.is_uninstalled = False
        self.update = RollingUpdate(self.model, [])
        self.model.boot_ticks = 3
        self.shell.before_call, self.shell.before_change = self._on_call, self._on_change
        for copy in self.copies:
            self._watch_writes(copy.laptop.directory.files)
        monkeypatch.setattr(
            "nodeagent.machine.ssh.client.SshClient", lambda _known_hosts: self.shell
        )
        monkeypatch.setattr("nodeagent.machine.linux.files.LocalFiles", self._current_files)

    def _current_files(self) -> Files:
        return self._command.laptop.directory.files

    def _make_cluster(self) -> Laptop:
        servers = self.random.choice((1, 3, 3, 3))
        names = NAMES[: servers + self.random.choice((1, 1, 2))]
        laptop = Laptop(names, servers=servers, is_secured=True)
        for number, name in enumerate(NAMES[len(names) :], len(names) + 1):
            blank = Node(name, f"10.0.0.{number}", is_installed=False, is_member=False)
            laptop.model.nodes[name] = blank
        for name in ("web", "db", "queue")[: self.random.randint(1, 3)]:
            place, is_pinned = self.random.choice(names), self.random.random() < 0.5
            laptop.model.services.append(Service(name, place, name != "web", is_pinned))
        laptop.model.consul.transact(Op("set", KEYS.update_slot, "{}"))
        for node in laptop.model.members:
            node.release = self.random.choice((OLD_DIGEST, NEW_DIGEST))
            node.spec = node.pushed_spec = node.spec + UPDATES
        laptop.write(UPDATES)
        for node in laptop.model.members:  # another cluster has the same name, and the same names
            secrets = secrets_for(node.settings["role"], keys_of("another"))
            stranger = Node(node.hostname, node.address, node.spec, node.spec, secrets=secrets)
            laptop.shell.strangers[f"other-{node.hostname}"] = stranger
        return laptop

    @property
    def _command(self) -> _Command:
        return self.running[-1]

    def play(self) -> list[str]:
        """Return the harms; each begins with its kind and a colon."""
        steps: list[Callable[[_Copy], None]] = [self._push] * 6
        steps += [self._change_role, self._add, self._remove, self._reboot, self._update] * 2
        steps += [self._drain, self._pull, self._pull, self._pin, self._uninstall]
        steps += [self._switch_machine] * 3 + [self._wrong_line] * 2 + [self._damage_keys]
        for _ in range(STEPS):
            self.random.choice(steps)(self.random.choice(self.copies))
            if self.model.harms or not self._is_cluster_left():
                return self.model.harms
        self._repair()
        return self.model.harms

    def _is_cluster_left(self) -> bool:
        """A server that an uninstall has left out is no cluster."""
        return not self.is_uninstalled and any(node.is_running for node in self.model.servers)

    # -- what the owners do

    def _push(self, copy: _Copy) -> None:
        self._edit(copy)
        self._type(copy, "push", *self._without(copy), *self._maybe("--force"))

    def _edit(self, copy: _Copy) -> None:
        laptop = copy.laptop
        self.edits += 1
        kind = self.random.choice(("engine", "engine", "bad", "consul", "reaper", "node", "none"))
        content = dict(laptop.directory.cluster_yaml().content or {})
        if BAD_OPTION in str(content):
            del content["engine"]
        if kind == "engine":
            content["engine"] = {"log": {"max_size": f"{self.edits}m"}}
        if kind == "bad":
            content["engine"] = {"options": {"bridge": BAD_OPTION}}
        if kind == "consul":
            content["consul"] = {"image": f"hashicorp/consul:1.22.{self.edits}"}
        if kind in ("reaper", "node"):
            copy.seen_values.add(after := f"{self.edits + 24}h")
            if kind == "reaper":
                content["reaper"] = {"after": after}
            else:
                name = self._listed(copy)
                laptop.write(f"reaper: {{after: {after}}}\n", f"nodes/{name}.yaml")
        laptop.directory.write_cluster_yaml(yaml.safe_dump(content))
        self.log.append(f"edit {kind} {self.edits}")

    def _change_role(self, copy: _Copy) -> None:
        """Edit one role or two; they are not always pushed at once."""
        for _ in range(self.random.randint(1, 2)):
            name = self._listed(copy)
            line = re.findall(rf"(?m)^{name} .*$", copy.laptop.read("machines.txt"))[0]
            role = "worker" if line.endswith("server") else "server"
            copy.laptop.edit("machines.txt", line, line[: -len(role)] + role)
            self.log.append(f"edit the role of {name}: {role}")
        if self.random.random() < 0.8:
            self._type(copy, "push", *self._without(copy))

    def _add(self, copy: _Copy) -> None:
        blank = [node for node in self.model.nodes.values() if not node.spec and node.is_up]
        if blank:
            node, role = self.random.choice(blank), self.random.choice(("server", "worker"))
            self._type(copy, "add", node.hostname, node.hostname, node.address, f"--role={role}")

    def _remove(self, copy: _Copy) -> None:
        name = self._listed(copy)
        node = self.model.nodes[name]
        if node.is_up:
            self._type(copy, "remove", name, *self._maybe("--force"))
        else:
            self._type(copy, "remove", name, "--destroyed")
        if name not in self._names(copy):
            copy.laptop.directory.files.remove(Path(f"demo/nodes/{name}.yaml"))
            if not node.is_up and node.secrets and self.model.has_quorum("consul"):  # the reaper
                vars(node).update(spec="", secrets="", is_member=False, is_installed=False)

    def _drain(self, copy: _Copy) -> None:
        self._type(copy, "drain", self._listed(copy), *self._maybe("--back", 0.4))

    def _reboot(self, copy: _Copy) -> None:
        names = [self._listed(copy)] if self.random.random() < 0.5 else []
        self._type(copy, "reboot", *names, "--timeout=120", *self._maybe("--force", 0.05))

    def _update(self, copy: _Copy) -> None:
        """Begin a rolling update, which goes on beside this command and the next ones."""
        self.log.append("all nodes have an update")
        self.update.due = self.model.members
        for _ in range(self.random.randint(0, 3)):
            self.update.tick()
        self.random.choice((self._reboot, self._push))(copy)

    def _uninstall(self, copy: _Copy) -> None:
        self._type(copy, "uninstall", "--yes", *self._without(copy))

    def _pull(self, copy: _Copy) -> None:
        """Take the other copy's files, if it has pushed since; that one has committed by now."""
        other = self._other(copy)
        if _serial(other) >= _serial(copy):
            copy.laptop.pull(other.laptop)
            copy.seen_values |= other.seen_values
            self.log.append(f"copy {self.copies.index(copy)} pulls")

    def _pin(self, _copy: _Copy) -> None:
        for service in self.model.services:
            service.is_pinned = service.has_data
        self.log.append("pin the services")

    # -- accidents between commands

    def _switch_machine(self, _copy: _Copy) -> None:
        down = [node for node in self.model.members if not node.is_up]
        if down and self.random.random() < 0.5:
            down[0].is_up = True
            self.log.append(f"{down[0].hostname} is back")
        else:
            self._fail(self.random.choice(self.model.members))

    def _fail(self, node: Node) -> None:
        node.is_up, node.lock_session, node.lock_file, node.booting_for = False, None, "", 0
        self.model.out_of_service.discard(node.hostname)
        may_lose_data, self.model.may_lose_data = self.model.may_lose_data, True
        self.model.end_tasks(node)
        self.model.may_lose_data = may_lose_data
        self.log.append(f"{node.hostname} is down")

    def _wrong_line(self, copy: _Copy) -> None:
        """Run a command with swapped logins, or with that of a machine of the other cluster."""
        directory = copy.laptop.directory
        first, second = self._listed(copy), self._listed(copy)
        logins = {first: second, second: first}
        if first == second or self.random.random() < 0.4:
            logins = {first: f"other-{first}"} if f"other-{first}" in self.shell.strangers else {}
        directory.write_machines(
            [replace(each, ssh=logins.get(each.name, each.name)) for each in directory.machines()]
        )
        self.log.append(f"wrong logins: {logins}")
        verb = self.random.choice(("push", "remove", "remove", "drain", "uninstall"))
        if verb == "push":
            self._push(copy)
        else:
            self._type(copy, verb, "--yes" if verb == "uninstall" else first)
        directory.write_machines([replace(each, ssh=each.name) for each in directory.machines()])
        if first not in self._names(copy):
            directory.files.remove(Path(f"demo/nodes/{first}.yaml"))

    def _damage_keys(self, copy: _Copy) -> None:
        """Both copies lose the key; then one is uninstalled from, or the next command fixes it."""
        text = self.random.choice(("", keys_of("demo")[:100], keys_of("another")))
        self._other(copy).laptop.directory.files.remove(Path("demo/secrets.json"))
        copy.laptop.directory.files.write(Path("demo/secrets.json"), text, 0o600)
        self.log.append(f"secrets.json has {len(text)} other characters")
        if self.random.random() < 0.5:
            self._uninstall(copy)

    # -- the end

    def _repair(self) -> None:
        """With all machines up, a push from the newest copy has to end what is unfinished."""
        self.log.append("repair")
        for node in self.model.members:
            node.is_up, node.booting_for = True, 0
        self.update.due = []
        for _ in range(10):  # the update ends
            self.update.tick()
            self.model.tick()
        copy = max(self.copies, key=_serial)
        self._pin(copy)
        self._start_pending_tasks()
        laptop = copy.laptop
        laptop.directory.files.write(Path("demo/secrets.json"), keys_of("demo"), 0o600)
        content = dict(laptop.directory.cluster_yaml().content or {})
        if BAD_OPTION in str(content):
            del content["engine"]
        laptop.directory.write_cluster_yaml(yaml.safe_dump(content))
        # A machine that is still down was removed as destroyed.
        nodes = [node for node in self.model.nodes.values() if node.spec and node.is_up]
        for node in nodes:  # the other copy's new machines come with their files, as in a merge
            file = f"nodes/{node.hostname}.yaml"
            if node.hostname not in self._names(copy):
                laptop.write(self._other(copy).laptop.read(file), file)
                copy.seen_values.add(_reaper_after(node.spec))
        laptop.directory.write_machines(
            [Target(n.hostname, n.hostname, n.address, n.settings["role"]) for n in nodes]
        )
        for name in set(NAMES) - set(self._names(copy)):
            laptop.directory.files.remove(Path(f"demo/nodes/{name}.yaml"))
        said = self._type(copy, "push", is_calm=True)
        if advice := re.search(r"echo (\d+) >demo/serial", said):
            laptop.write(advice[1], "serial")
            copy.seen_values |= self._other(copy).seen_values
            said = self._type(copy, "push", is_calm=True)
        unfinished = [n.hostname for n in nodes if n.old_spec or n.drained_by == "push"]
        if self.last_exit_code or unfinished:
            self.model.harms.append(f"stuck: {unfinished}, {said}")

    def _start_pending_tasks(self) -> None:
        """Start the tasks that could not move when their node was drained or removed."""
        names = [node.hostname for node in self.model.members if node.drained_by != "owner"]
        for service in self.model.services:
            if names and service.node not in names and not service.is_pinned:
                service.node = names[0]

    # -- running a command

    def _type(self, copy: _Copy, verb: str, *words: str, is_calm: bool = False) -> str:
        """Run a command, perhaps with an accident; judge it, and return what it has said."""
        command = self._named(copy, verb, words)
        if not is_calm and verb != "drain":  # which is one command on a server, in a thread
            accidents = ("", "", "", "kill", "kill", "ctrl-c", "beside", "sleep", "failure")
            command.accident = self.random.choice(accidents)
            command.calls_left = self.random.randint(0, 45 if command.accident == "kill" else 8)
        self.log.append(f"copy {self.copies.index(copy)}: {verb} {' '.join(words)}")
        may_lose_data = self.model.may_lose_data
        self.model.may_lose_data = "--force" in words
        if "--force" in words:  # the owner gives up a node that an earlier command has left out
            self.model.out_of_service -= {
                n.hostname for n in self.model.nodes.values() if n.drained_by == "push"
            }
        self.running.append(command)
        try:
            said, exit_code = run_command(verb, words)
        finally:
            self.running.pop()
            self.model.may_lose_data = may_lose_data
        self.log.append(f"{said}exit {exit_code}")
        self.last_exit_code = exit_code
        self.is_uninstalled |= verb == "uninstall" and exit_code == 0
        if not command.is_killed and not self.running:
            self._judge_drains(command, said, exit_code)
        return said

    def _named(self, copy: _Copy, verb: str, words: Sequence[str]) -> _Command:
        left_out = {word.removeprefix("--without=") for word in words if "--without=" in word}
        listed = set(self._names(copy)) - left_out
        named = {words[0]} if verb in ("add", "remove", "drain") else set()
        may_change = named if verb == "drain" else listed | named
        may_reset = {"remove": named, "uninstall": listed}.get(verb, set())
        return _Command((verb, *words), copy.laptop, may_change, may_reset)

    def _watch_writes(self, files: Files) -> None:
        assert isinstance(files, FakeFiles)
        write = files.write

        def write_unless_killed(path: Path, text: str, mode: int | None) -> None:
            if self.running:
                self._kill_if_due()
            write(path, text, mode)

        vars(files)["write"] = write_unless_killed

    def _kill_if_due(self) -> None:
        command = self._command
        if command.accident == "kill":
            command.calls_left -= 1
            command.is_killed = command.calls_left < 0
        if command.is_killed:
            raise Killed

    def _on_call(self, _node: Node, _script: str) -> None:
        self._kill_if_due()
        if self.random.random() < 0.3:
            self.update.tick()

    def _on_change(self, node: Node, script: str) -> None:
        command = self._command
        if command.accident not in ("", "kill"):
            command.calls_left -= 1
            if command.calls_left < 0:
                self._have_accident(command, node, script)
        self._judge_change(command, node, script)

    def _have_accident(self, command: _Command, node: Node, script: str) -> None:
        """Nothing can guard against what happens between the last check and the change."""
        is_between_turns = script == "finish_push"
        if command.accident in ("sleep", "failure") and not is_between_turns:
            return
        accident, command.accident = command.accident, ""
        self.log.append(f"accident: {accident}")
        if accident == "ctrl-c":
            raise KeyboardInterrupt
        if accident == "failure":
            others = [each for each in self.model.members if each is not node]
            self._fail(self.random.choice(others or [node]))
            return
        if accident == "sleep":
            for each in self.model.nodes.values():
                each.lock_session = None
        if command.words[0] in ("push", "remove", "reboot") and len(self.running) == 1:
            other = next(copy for copy in self.copies if copy.laptop is not command.laptop)
            if accident == "sleep":  # its push may discard what is not confirmed on this node yet
                other.seen_values.add(_reaper_after(node.spec))
            self._edit(other)
            self._type(other, "push", *self._without(other), is_calm=True)

    # -- judging

    def _judge_change(self, command: _Command, node: Node, script: str) -> None:
        harms, name = self.model.harms, node.hostname
        is_reset = script in ("leave_cluster", "disable_agent", "remove_nodeagent")
        is_named = name in (command.may_reset if is_reset else command.may_change)
        if not is_named or node is not self.model.nodes[name]:
            harms.append(f"wrong machine: {name} is changed by {command.words}")
        if script == "remove_nodeagent" and node.secrets == keys_of("demo"):
            others = [each.secrets for each in self.model.nodes.values() if each is not node]
            others += [copy.laptop.read("secrets.json") for copy in self.copies]
            if keys_of("demo") not in others:
                harms.append(f"last key: it goes with {name}")
        if script == "install_spec":
            if command.is_overtaken:
                harms.append(f"two at once: {command.words} goes on after another push")
            for outer in self.running[:-1]:
                outer.is_overtaken = True
        if script == "finish_push" and node.old_spec:
            before, after = (_reaper_after(text) for text in (node.old_spec, node.spec))
            copy = next(copy for copy in self.copies if copy.laptop is command.laptop)
            if before != after and before not in copy.seen_values:
                harms.append(f"undone: `after: {before}` on {name}, which this copy has not seen")

    def _judge_drains(self, command: _Command, said: str, exit_code: int) -> None:
        """A node that is left drained is named, by a command that was at it or has succeeded."""
        for node in self.model.members:
            name = node.hostname
            is_reached = node.is_up and name in command.may_change and command.words[0] != "drain"
            is_concerned = f"{name}: drain it" in said or (exit_code == 0 and is_reached)
            advice = f"nodeagent (push|(reboot|remove) demo {name})|run this again"
            is_said = re.search(rf"{name}\b.* drained\b.*({advice})", said)
            if node.drained_by == "push" and is_concerned and not is_said:
                self.model.harms.append(f"drained: {name}, and {command.words} does not say so")
            if node.drained_by == "push" and f"{name}: ready" in said:
                self.model.harms.append(f"drained: {name}, which is said to be ready")

    # -- choices

    def _names(self, copy: _Copy) -> list[str]:
        return [machine.name for machine in copy.laptop.directory.machines()]

    def _listed(self, copy: _Copy) -> str:
        return self.random.choice(self._names(copy))

    def _other(self, copy: _Copy) -> _Copy:
        return next(each for each in self.copies if each is not copy)

    def _without(self, copy: _Copy) -> list[str]:
        down = [name for name in self._names(copy) if not self.model.nodes[name].is_up]
        return [f"--without={name}" for name in down] if self.random.random() < 0.9 else []

    def _maybe(self, flag: str, probability: float = 0.15) -> list[str]:
        return [flag] if self.random.random() < probability else []


def run_command(verb: str, words: Sequence[str]) -> tuple[str, int]:
    """Return what a command prints, and its exit code. The owner answers a question with yes."""
    arguments = _parser(verb).parse_args([verb, "demo", *words])
    with (
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.redirect_stderr(output),
        patch("sys.stdin", Keyboard("y\n")),
    ):
        try:
            exit_code = arguments.run(arguments)
        except NodeagentError as error:
            print(error)
            exit_code = error.exit_code
        except (Killed, KeyboardInterrupt):
            exit_code = Exit.BUG
    return output.getvalue(), exit_code


def _serial(copy: _Copy) -> int:
    return serial.read(copy.laptop.directory).serial


def _reaper_after(spec_text: str) -> object:
    return settings_of(spec_text).get("reaper", {}).get("after")


def use_simulated_adapters(monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    """Let the commands run in this empty directory, in one thread and with a clock that jumps."""
    (directory / "demo").mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setattr("nodeagent.machine.clock.SystemClock", FakeClock)
    monkeypatch.setattr("nodeagent.machine.pki.local_pki.LocalPki", lambda: PKI)
    monkeypatch.setattr("nodeagent.commands.file_arguments.check_strictly", lambda *_: None)
    monkeypatch.setattr("nodeagent.laptop.ssh.parallel.HEAD_START_S", 60)
    monkeypatch.setattr("concurrent.futures.ThreadPoolExecutor", _InTurn)
    cache_results(monkeypatch, spec, "parse")
    cache_results(monkeypatch, editing, "with_settings")
    cache_results(monkeypatch, machine_list, "parse_lines")
    cache_results(monkeypatch, user_data, "parse_files", "load_yaml")
