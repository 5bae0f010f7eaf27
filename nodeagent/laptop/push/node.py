"""Carries out a push on one node: install, wait, and roll back if the node is not ready.

It runs the commands that a person would type there, which every release has. The state needed to
resume after an interruption is written to the node before it is changed (`paths.PUSH`), so any
computer with the cluster directory can resume the push.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from concurrent import futures
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NoReturn, ParamSpec

from nodeagent.core import paths
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, NodeagentError, RefusedError, Secret
from nodeagent.core.progress import Progress
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.maintenance import Maintenance, Outage
from nodeagent.laptop.push import push_on_node
from nodeagent.laptop.push.plan import NodePlan, describe_sources, in_place_of_spec
from nodeagent.laptop.push.serial import Push, changed_text
from nodeagent.laptop.services import ServicesDown
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.parallel import MAX_PARALLEL
from nodeagent.laptop.user_data import BOOTSTRAP_SCRIPT, DOCKER_KEY, read_data_file
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.engine_packages import PACKAGE_BY_SOURCE, SETTING, Source

P = ParamSpec("P")
SWITCH_FILES = (DOCKER_KEY, BOOTSTRAP_SCRIPT, "cloud-init/switch_engine.py")


@dataclass
class NodePush:
    """The push to one node."""

    cluster: RemoteCluster
    maintenance: Maintenance
    push: Push
    plan: NodePlan
    servers: Sequence[Target]  # running servers, from which to fetch the keys
    _has_only_begun: bool = field(default=False, init=False)  # and installed nothing yet
    is_done: bool = field(default=False, init=False)
    is_interrupted: bool = field(default=False, init=False)  # Python tells only the main thread

    def run(self) -> None:
        """Return when the node is ready with its new spec, and the services are up again.

        Raises RefusedError after a rollback, or if nothing was changed. Raises HostError if the
        node cannot be reached; the next push then continues with it.
        """
        plan, outage = self.plan, self._outage
        if not plan.takes_node_out:
            self._begin()
            self._apply()
        else:
            try:
                self.maintenance.run(outage, self._apply, prepare=self._begin)
            except ServicesDown as error:
                if not plan.restarts_engine:
                    raise
                self._roll_back_for(error)
            except RefusedError:
                if self._has_only_begun and plan.state.spec == plan.old_text:
                    self._finish(plan.old_text)
                raise
        self.record_base()
        self._show_progress("ready")

    @property
    def _outage(self) -> Outage:
        plan = self.plan
        outage = Outage(plan.machine, plan.state, [kind for _, kind in plan.disruptions], "none")
        if plan.is_drained_first:
            return replace(outage, drain="required")
        # It is not ready, perhaps because its agent waits for a drain.
        is_forced = plan.can_be_drained and self.maintenance.is_forced
        return replace(outage, drain="attempt") if is_forced else outage

    def _apply(self) -> None:
        self._has_only_begun = False
        if self.plan.switch_to:
            self._switch_engine(self.plan.switch_to)
        if problem := self._install_new() or self._wait_ready():
            self._roll_back(problem)

    def _roll_back_for(self, error: ServicesDown) -> None:
        """Take the node out again to roll back. The failed services may prevent its drain."""
        outage = self._outage
        if outage.drain == "required":
            outage = replace(outage, drain="attempt")
        problem = f"{error.names} did not come up again"
        self.cluster.say(error.advice)
        self.maintenance.run(outage, lambda: self._roll_back(problem))

    def run_without_waiting(self) -> None:
        """Install the new spec on a node that this change alone may not make ready."""
        self._begin()
        problem = self._install_new()
        if problem:
            raise HostError("push to", self.plan.machine.name, problem, "push again")
        self.record_base()

    def record_base(self) -> None:
        """Finish the push on the node, and record the directory's settings there as the base."""
        changed = changed_text(self.cluster.directory, self.plan, self.push)
        self._finish(self.plan.new_text, self.plan.base_text, changed)
        self.is_done = True

    def _finish(self, spec_text: str, base: str | None = None, changed: str | None = None) -> None:
        self._check(self._call(push_on_node.finish_push, spec_text, base, changed))

    def _begin(self) -> None:
        plan = self.plan
        if plan.needs_nftables:
            self._show_progress("install the package nftables")
            self._check(self._call(push_on_node.install_nftables))
        if plan.release is not None:
            release = plan.release
            destination = paths.release(release.sha256)
            self.cluster.installer.upload(plan.machine, release.file, destination, release.sha256)
        result = self._call(
            push_on_node.begin_push,
            plan.state.spec,
            plan.old_text,
            plan.state.confirmed_release,
            spec_to_validate=plan.new_text if plan.release is None else None,
        )
        if result.exit_code != 0:
            hint = "; if its nodeagent is too old for that, add --upgrade"
            hint = hint if result.exit_code == Exit.BAD_SPEC else "; push again"
            cause = in_place_of_spec(failure_cause(result), self.cluster.directory, plan)
            raise RefusedError(f"{plan.machine.name} was not changed: {cause}{hint}")
        self._has_only_begun = True
        if plan.switch_to:
            self._download_engine(plan.switch_to)

    def _download_engine(self, source: Source) -> None:
        """Download the other source's packages; raises RefusedError if they cannot be used."""
        package = PACKAGE_BY_SOURCE[source]
        self._show_progress(f"download {package}")
        files = {Path(name).name: read_data_file(name) for name in SWITCH_FILES}
        result = self._call(push_on_node.download_engine, package, files)
        if result.exit_code != 0:
            raise RefusedError(f"{self.plan.machine.name} was not changed: {failure_cause(result)}")

    def _switch_engine(self, source: Source) -> None:
        """Replace Docker's packages; raises HostError, and the node then stays out of service."""
        package = PACKAGE_BY_SOURCE[source]
        self._show_progress(f"install {package}")
        result = self._call(push_on_node.switch_engine, package)
        if result.exit_code != 0:
            hint = f"fix that and push again; {_describe_way_back(source)}"
            action = f"install {package} on"
            raise HostError(action, self.plan.machine.name, failure_cause(result), hint)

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
        secrets = None
        if text == self.plan.new_text and self.plan.is_promotion and self.plan.new.is_secured:
            secrets = self._servers_secrets().reveal()
        return self._call(push_on_node.install_spec, present_text, text, release, secrets)

    def _servers_secrets(self) -> Secret:
        """Return the text of secrets.json for a node that becomes a server."""
        server = next(server for server in self.servers if server != self.plan.machine)
        user_data = self.cluster.installer.fetch_user_data(server, "server")
        return Secret(renewal.secrets_in_user_data(user_data))

    def _wait_ready(self) -> str:
        """Wait until the node is ready; return its status if it is blocked or late, else ""."""
        watcher, timeout_s = self.cluster.watcher, self.maintenance.timeout_s
        for status in watcher.watch_status(self.plan.machine, timeout_s):
            if status.state == "ready":
                return ""
            if status.state in ("blocked", "paused"):
                return status.message_without_fix  # which is about the spec that is rolled back
            self._raise_if_interrupted()
        return f"it is not ready after {timeout_s:g} s: {status.message}"

    def _roll_back(self, problem: str) -> NoReturn:
        """Restore the node's old spec and release, and raise RefusedError."""
        plan = self.plan
        name = plan.machine.name
        directory = self.cluster.directory
        problem = in_place_of_spec(problem, directory, plan)
        kept = ""
        if plan.switch_to:
            package = PACKAGE_BY_SOURCE[plan.switch_to]
            kept = f". It keeps {package}; {_describe_way_back(plan.switch_to)}"
        self._show_progress("roll back")
        old_release = ""
        digest = plan.state.confirmed_release
        if plan.release is not None and re.fullmatch("[0-9a-f]{64}", digest):
            old_release = str(paths.release(digest))
        present_text = self.cluster.shell.node(plan.machine).call(push_on_node.read_spec)
        failure = "its spec has been edited meanwhile"
        if present_text in (plan.state.spec, plan.new_text):
            result = self._install(plan.old_text, present_text, old_release)
            failure = failure_cause(result) if result.exit_code != 0 else self._wait_ready()
        if failure:
            diagnose = shell_command("nodeagent", "diagnose", directory.path)
            stopped = (
                f"the push has stopped at {name}: {problem}. After the rollback it is not ready "
                f"either: {failure}. See"
            )
            raise RefusedError(advise(stopped, diagnose).then(f", and then push again{kept}"))
        self._finish(plan.old_text)
        restored = "spec and release" if old_release else "spec"
        files = describe_sources(directory, plan) or directory.path
        raise RefusedError(
            f"the push has stopped at {name}: {problem}. It has its old {restored} back and is "
            f"ready; correct the settings in {files}, and push again{kept}"
        )

    def _call(
        self, step: Callable[P, RemoteResult], *arguments: P.args, **keywords: P.kwargs
    ) -> RemoteResult:
        self._raise_if_interrupted()
        return self.maintenance.call(self.plan.machine, step, *arguments, **keywords)

    def _check(self, result: RemoteResult) -> None:
        """Raise HostError if a step has failed."""
        if result.exit_code != 0:
            raise HostError("push to", self.plan.machine.name, failure_cause(result), "push again")

    def _raise_if_interrupted(self) -> None:
        if self.is_interrupted:
            raise KeyboardInterrupt

    def _show_progress(self, activity: str) -> None:
        self.cluster.say(Progress.of(self.plan.machine.name, activity))


def _describe_way_back(source: Source) -> str:
    other = next(each for each in PACKAGE_BY_SOURCE if each != source)
    return f"to go back to {PACKAGE_BY_SOURCE[other]}, push with `{SETTING}: {other}`"


def run_in_parallel(cluster: RemoteCluster, pushes: Sequence[NodePush]) -> None:
    """Run these pushes in parallel; raises as `NodePush.run` does.

    After a failure, no further push starts. Pushes in progress run to their end, which may be a
    rollback.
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
        cluster.say(error.advice)
    if errors:
        raise errors[0]
