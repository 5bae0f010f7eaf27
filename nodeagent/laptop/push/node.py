"""Carries out a push on one node: drain, install, wait, and roll back if it is not ready.

It runs the verbs that a person would type there, and that every release has. What is needed to
continue after an interruption is written to the node before it is changed (`paths.PUSH`), so any
computer with the cluster's directory can continue.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, NodeagentError, RefusedError, Secret
from nodeagent.core.progress import Progress
from nodeagent.laptop import disruption
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push import lock
from nodeagent.laptop.push import plan as push_plan
from nodeagent.laptop.push.lock import Push, PushLock
from nodeagent.laptop.push.plan import NodePlan
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.installer import (
    MAX_MESSAGE_LENGTH,
    failure_cause,
    relayed_line,
    tar_archive,
)
from nodeagent.laptop.ssh.node_state import NodeState, ServiceTasks
from nodeagent.laptop.ssh.parallel import MAX_PARALLEL
from nodeagent.laptop.user_data import StagedFile
from nodeagent.machine import polling
from nodeagent.machine.model import short_hostname
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import Spec

SCRIPT_TIMEOUT_S = 600.0  # longer than `nodeagent drain` waits by itself
SERVICES_POLL_S = 1.0
SILENT_WAIT_S = 10.0  # a longer wait says what it is for


@dataclass
class NodePush:
    """The push to one node."""

    cluster: RemoteCluster
    lock: PushLock
    push: Push
    plan: NodePlan
    servers: Sequence[Target]  # those that run, to ask about services and keys
    timeout_s: float  # for the node to be ready, and as much for the services
    is_forced: bool  # it goes on in spite of data on the node
    has_drained: bool = field(default=False, init=False)  # and not seen the end of that drain
    is_done: bool = field(default=False, init=False)
    is_interrupted: bool = field(default=False, init=False)  # Python tells only the main thread

    def run(self) -> None:
        """Return when the node is ready with its new spec, and services have their tasks again.

        Raises RefusedError after a rollback, or if nothing was changed. Raises HostError if the
        node cannot be reached; the next push then continues with it.
        """
        plan = self.plan
        has_services = plan.restarts_engine and not plan.state.is_classic
        services = complete_services(self.cluster, self.servers) if has_services else {}
        if plan.needs_nftables:
            self._show_progress("install the package nftables")
            self._run(NFTABLES_SCRIPT)
        self._begin()
        self.has_drained = plan.state.is_drained_by_push
        if plan.is_drained_first:
            self._drain()
        elif plan.can_be_drained and self.is_forced:
            self._request_drain()  # it is not ready, perhaps because its agent waits for this
        problem = self._install_new() or self._wait_ready()
        if problem:
            self._roll_back(problem)
        if services:
            self._undrain()
            problem = wait_for_services(
                self.cluster, self.servers, plan.machine, services, self.timeout_s
            )
        if problem:
            self._prepare_second_restart(problem)
            self._roll_back(problem)
        self.record_base()
        self._show_progress("ready")

    def run_without_waiting(self) -> None:
        """Install the new spec on a node that this change alone may not make ready."""
        self._begin()
        problem = self._install_new()
        if problem:
            raise HostError("push to", self.plan.machine.name, problem, "push again")
        self.record_base()

    def record_base(self) -> None:
        """End the push on the node, and record there what the directory has asked for."""
        changed = lock.changed_text(self.cluster.directory, self.plan, self.push)
        files = {"pushed.yaml": self.plan.base_text, "changed.json": changed}
        self._finish(self.plan.new_text, files)
        self.is_done = True

    def _finish(self, spec_text: str, files: Mapping[str, str] | None = None) -> None:
        self._run(FINISH_SCRIPT, node_state.spec_digest(spec_text), files=files)
        self.has_drained = False

    def _begin(self) -> None:
        plan = self.plan
        if plan.release is not None:
            release = plan.release
            destination = paths.release(release.sha256)
            self.cluster.installer.upload(plan.machine, release.file, destination, release.sha256)
        # Since the push began, tasks may have moved and servers may have failed.
        disruption.check(self.cluster, plan.disruptions, is_forced=self.is_forced)
        files = {
            "node.yaml": plan.new_text,
            "old.yaml": plan.old_text,
            "old-release": plan.state.confirmed_release,
        }
        check = "validate" if plan.release is None else ""
        result = self._call(
            BEGIN_SCRIPT, node_state.spec_digest(plan.state.spec), check, files=files
        )
        if result.exit_code != 0:
            hint = "; if its nodeagent is too old for that, add --upgrade"
            hint = hint if result.exit_code == Exit.BAD_SPEC else "; push again"
            cause = push_plan.in_place_of_spec(failure_cause(result), self.cluster.directory, plan)
            raise RefusedError(f"{plan.machine.name} was not changed: {cause}{hint}")

    def _drain(self) -> None:
        name = self.plan.machine.name
        result = self._request_drain()
        if result.exit_code == 0:
            return
        for line in (result.output + result.errors).splitlines()[-2:]:
            self.cluster.say(f"{name}: {relayed_line(line[:MAX_MESSAGE_LENGTH])}")
        if self.plan.state.spec == self.plan.old_text:
            self._finish(self.plan.old_text)
        else:  # an earlier push stays unfinished
            self._undrain()
        force = f"nodeagent drain {self.cluster.directory.path} {name} --force"
        raise RefusedError(
            f"{name} could not be drained, and was not changed: correct that, or first run {force}"
        )

    def _request_drain(self) -> RemoteResult:
        self._show_progress("drain it, because its Docker Engine restarts")
        self.has_drained = True
        key = drain_request_key(self.plan.old, self.plan.state)
        return self._call(DRAIN_SCRIPT, key, "--force" if self.is_forced else "")

    def _undrain(self) -> None:
        self._run(UNDRAIN_SCRIPT)
        self.has_drained = False

    def _prepare_second_restart(self, problem: str) -> None:
        """Check and drain again, for the rollback of a node that may have tasks again."""
        try:
            disruption.check(self.cluster, self.plan.disruptions, is_forced=self.is_forced)
        except RefusedError as error:
            raise RefusedError(
                f"the push has stopped at {self.plan.machine.name}: {problem}. It keeps its new "
                f"spec until the next push, and is not rolled back: {error}"
            ) from error
        if self.plan.is_drained_first:
            self._request_drain()  # which may fail for the very services that have no tasks

    def _install_new(self) -> str:
        """Install the new spec and release; return why that has failed, or ""."""
        plan = self.plan
        release = "" if plan.release is None else str(paths.release(plan.release.sha256))
        self._show_progress(
            "install the new spec" if plan.release is None else "install the new release"
        )
        result = self._install(plan.new_text, plan.state.spec, release)
        return "" if result.exit_code == 0 else failure_cause(result)

    def _install(self, text: str, present_text: str, release: str) -> RemoteResult:
        files = {"node.yaml": text}
        if text == self.plan.new_text and self.plan.is_promotion and self.plan.new.is_secured:
            files["secrets.json"] = self._servers_secrets().reveal()
        return self._call(
            INSTALL_SCRIPT, node_state.spec_digest(present_text), release, files=files
        )

    def _servers_secrets(self) -> Secret:
        """Return the text of secrets.json for a node that becomes a server."""
        server = next(server for server in self.servers if server != self.plan.machine)
        user_data = self.cluster.installer.fetch_user_data(server, "server")
        return Secret(renewal.secrets_in_user_data(user_data))

    def _wait_ready(self) -> str:
        """Wait until the node is ready; return its status if it is blocked or late, else ""."""
        for status in self.cluster.installer.watch_status(self.plan.machine, self.timeout_s):
            if status.state == "ready":
                return ""
            if status.state in ("blocked", "paused"):
                return status.message_without_fix  # which is about the spec that is rolled back
            self._raise_if_interrupted()
        return f"it is not ready after {self.timeout_s:g} s: {status.message}"

    def _roll_back(self, problem: str) -> NoReturn:
        """Give the node its old spec and release back, and raise RefusedError."""
        plan = self.plan
        name = plan.machine.name
        directory = self.cluster.directory
        problem = push_plan.in_place_of_spec(problem, directory, plan)
        self._show_progress("roll back")
        old_release = ""
        digest = plan.state.confirmed_release
        if plan.release is not None and re.fullmatch("[0-9a-f]{64}", digest):
            old_release = str(paths.release(digest))
        present_text = self.cluster.shell.run(
            plan.machine.ssh, f"cat {paths.SPEC}", timeout_s=SCRIPT_TIMEOUT_S
        )
        failure = "its spec has been edited meanwhile"
        if present_text in (plan.state.spec, plan.new_text):
            result = self._install(plan.old_text, present_text, old_release)
            failure = failure_cause(result) if result.exit_code != 0 else self._wait_ready()
        if failure:
            diagnose = f"nodeagent diagnose {directory.path}"
            raise RefusedError(
                f"the push has stopped at {name}: {problem}. After the rollback it is not ready "
                f"either: {failure}. See {diagnose}, and then push again"
            )
        self._finish(plan.old_text)
        restored = "spec and release" if old_release else "spec"
        files = push_plan.describe_sources(directory, plan) or directory.path
        raise RefusedError(
            f"the push has stopped at {name}: {problem}. It has its old {restored} back and is "
            f"ready; correct the settings in {files}, and push again"
        )

    def _call(
        self, script: str, *arguments: str, files: Mapping[str, str] | None = None
    ) -> RemoteResult:
        self._raise_if_interrupted()
        self.lock.confirm()
        return call_script(self.cluster, self.plan.machine, script, *arguments, files=files)

    def _run(self, script: str, *arguments: str, files: Mapping[str, str] | None = None) -> None:
        """As `_call`, for a script that has to succeed; raises HostError."""
        result = self._call(script, *arguments, files=files)
        if result.exit_code != 0:
            raise HostError("push to", self.plan.machine.name, failure_cause(result), "push again")

    def _raise_if_interrupted(self) -> None:
        if self.is_interrupted:
            raise KeyboardInterrupt

    def _show_progress(self, activity: str) -> None:
        self.cluster.say(Progress.of(self.plan.machine.name, activity))


def run_in_parallel(cluster: RemoteCluster, pushes: Sequence[NodePush]) -> None:
    """Run these pushes at the same time; raises as `NodePush.run` does.

    After a failure no further one begins. Those that have begun come to their own end, which may be
    a rollback.
    """
    errors: list[NodeagentError] = []

    def run_one(node_push: NodePush) -> None:
        if errors:
            return
        try:
            node_push.run()
        except NodeagentError as error:
            errors.append(error)

    with futures.ThreadPoolExecutor(MAX_PARALLEL) as pool:
        try:
            list(pool.map(run_one, pushes))
        except KeyboardInterrupt:
            for node_push in pushes:
                node_push.is_interrupted = True
            raise
    for error in errors[1:]:
        cluster.say(str(error))
    if errors:
        raise errors[0]


def call_script(
    cluster: RemoteCluster,
    machine: Target,
    script: str,
    *arguments: str,
    files: Mapping[str, str] | None = None,
) -> RemoteResult:
    """Run one of this module's scripts, with these files in its working directory."""
    staged = [StagedFile(name, 0o600, text) for name, text in (files or {}).items()]
    archive = tar_archive(staged).reveal().encode("latin-1")
    return cluster.shell.call(
        machine.ssh, script, *arguments, stdin=archive, timeout_s=SCRIPT_TIMEOUT_S
    )


def drain_request_key(spec: Spec, state: NodeState) -> str:
    """Return the first argument of `DRAIN_SCRIPT`."""
    return KvKeys(spec.key_prefix).drain_request(short_hostname(state.hostname))


def _read_services(
    cluster: RemoteCluster, servers: Sequence[Target]
) -> Mapping[str, ServiceTasks] | None:
    """Return the services as the first server that answers sees them; None if none does."""
    for server in servers:
        with contextlib.suppress(HostError):
            return node_state.read_services(cluster, server)
    return None


def complete_services(cluster: RemoteCluster, servers: Sequence[Target]) -> dict[str, ServiceTasks]:
    """Return the services that have all their tasks, by their ids.

    It is no error if no server lists them, since the restart may be what mends its Docker Engine.
    """
    services = _read_services(cluster, servers)
    if services is None:
        cluster.say("No server can list the services, so their tasks are not waited for.")
        return {}
    return {id_: each for id_, each in services.items() if each.running >= each.desired > 0}


def wait_for_services(
    cluster: RemoteCluster,
    servers: Sequence[Target],
    machine: Target,
    before: Mapping[str, ServiceTasks],
    timeout_s: float,
) -> str:
    """Wait until these services have their tasks again; return which have not, or ""."""
    awaited = dict(before)
    names = shown_names = ""
    for waited_s in polling.attempts(
        cluster.clock, interval_s=SERVICES_POLL_S, timeout_s=timeout_s
    ):
        present = _read_services(cluster, servers) if awaited else {}
        if present is not None:
            awaited = {
                id_: service
                for id_, service in awaited.items()
                if id_ in present and not _has_recovered(service, present[id_])
            }
        if not awaited:
            return ""
        names = ", ".join(one_line(service.name[:64]) for service in awaited.values())
        if waited_s >= SILENT_WAIT_S and names != shown_names:
            cluster.say(Progress.of(machine.name, f"wait for the tasks of {names}"))
            shown_names = names
    return f"tasks of {names} do not run again after {timeout_s:g} s"


def _has_recovered(before: ServiceTasks, now: ServiceTasks) -> bool:
    """Whether a service has as many tasks as before, or as many as its owner has asked for since.

    A global service asks for one fewer until the Swarm has seen the end of the node's drain.
    """
    return now.running >= (before.running if now.is_global else min(before.running, now.desired))


# -- The shell scripts that a push runs on a node: to begin, drain, install and finish.

UNPACKED_RELEASE = paths.PUSH / "unpacked"  # /run may be too small for it, or mounted noexec


def _preamble(parent: Path) -> str:
    """Return the beginning of a script that stops at the first error.

    It unpacks its standard input, a tar archive, into a working directory below `parent`.
    """
    return f"""set -eu
umask 077
mkdir -p {paths.PUSH}
work=$(mktemp -d {parent}/nodeagent-push.XXXXXX)
trap 'rm -rf "$work" {UNPACKED_RELEASE}' EXIT
trap 'exit 1' HUP INT PIPE TERM
cd "$work"
tar -x --no-same-owner
"""


_PREAMBLE = _preamble(paths.PUSH)  # from where a file can be renamed into place
_PREAMBLE_FOR_KEYS = _preamble(paths.RUN.parent)  # in memory, so that a power cut leaves none
# Exits unless the node's spec has the SHA-256 $1.
_CHECK_UNCHANGED = f"""
if [ "$(sha256sum <{paths.SPEC})" != "$1  -" ]; then
    echo "its spec has been edited since this push began" >&2
    exit {Exit.BLOCKED:d}
fi
"""
# $2 is "validate" if the installed release has to accept the new spec. The old spec is moved last,
# since it marks a push as under way.
BEGIN_SCRIPT = f"""{_PREAMBLE}{_CHECK_UNCHANGED}
[ "$2" != validate ] || nodeagent validate node.yaml >/dev/null
sync ./*
mv old-release {paths.PUSH_OLD_RELEASE}
mv old.yaml {paths.PUSH_OLD_SPEC}
sync {paths.PUSH}
"""
# Without apt, the agent says what to install.
NFTABLES_SCRIPT = """
command -v apt-get >/dev/null || exit 0
export DEBIAN_FRONTEND=noninteractive
apt-get -q update >/dev/null 2>&1
apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends nftables >/dev/null
"""
# $1 is the key of the node's drain request, and $2 is "--force" or "". A drain that the owner has
# asked for is not ours to end, and only Consul's own word shows that there is none.
DRAIN_SCRIPT = f"""{_PREAMBLE}
if [ ! -e {paths.PUSH_DRAINED} ]; then
    if answer=$(nodeagent consul kv get "$1" 2>&1); then
        [ -n "$2" ] || exit 0
    elif echo "$answer" | grep -q 'No key exists'; then
        touch {paths.PUSH_DRAINED}
        sync {paths.PUSH}
    else
        echo "$answer" >&2
        exit {Exit.WAITING:d}
    fi
fi
nodeagent drain $2
"""
UNDRAIN_SCRIPT = f"""{_PREAMBLE}
if [ -e {paths.PUSH_DRAINED} ]; then
    nodeagent drain --back
    rm {paths.PUSH_DRAINED}
fi
"""
# $2 is the file of the release to install, or "" for the installed one. `systemctl start` waits for
# the restart that `install` has requested, so that any later status is that of the new agent.
INSTALL_SCRIPT = f"""{_PREAMBLE_FOR_KEYS}{_CHECK_UNCHANGED}
sha256sum <node.yaml >>{paths.PUSH_INSTALLED}
sync {paths.PUSH_INSTALLED} {paths.PUSH}
release=$2
set -- install --spec node.yaml
[ ! -e secrets.json ] || set -- "$@" --secrets secrets.json
if [ -n "$release" ]; then
    rm -rf {UNPACKED_RELEASE}
    mkdir {UNPACKED_RELEASE}
    SHIV_ROOT={UNPACKED_RELEASE} python3 "$release" "$@"
else
    nodeagent "$@"
fi
systemctl start {paths.AGENT_UNIT}
"""
# Every push ends with this on a node, so none leaves it drained. The old spec goes before the new
# base comes: together, they would look like a local edit.
FINISH_SCRIPT = f"""{UNDRAIN_SCRIPT}{_CHECK_UNCHANGED}
[ ! -e changed.json ] || {{ sync changed.json; mv changed.json {paths.PUSH_CHANGED}; }}
rm -f {paths.PUSH_OLD_SPEC}
sync {paths.PUSH}
rm -f {paths.PUSH_INSTALLED} {paths.PUSH_OLD_RELEASE}
[ ! -e pushed.yaml ] || {{ sync pushed.yaml; mv pushed.yaml {paths.PUSHED_SPEC}; }}
"""
