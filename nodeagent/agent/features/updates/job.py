"""The job in nodeagent-update.service: checks for updates, and installs them in the node's slot.

The step `updates` starts the job, and passes it the slot's number. The job has its own unit, so the
agent keeps running meanwhile, and can itself be replaced. The job stores its progress in
`paths.UPDATES`, so the next run completes an interrupted one.
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import dataclass, replace

from nodeagent import __version__
from nodeagent.agent.converge.changes import fetch_from_servers
from nodeagent.agent.features.updates.due import (
    DuePackages,
    DueUpdates,
    boot_needing_reboot,
    is_engine_outdated,
    newer_consul,
    numbers_of_release,
    select_upgrades,
)
from nodeagent.agent.steps import consul_config
from nodeagent.agent.steps.consul_binary import PullArchive
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import version_numbers
from nodeagent.machine import polling
from nodeagent.machine.linux.apt_protocol import PackageManager
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import (
    NEVER_RUN,
    UpdateHistoryEntry,
    UpdateJobState,
    UpdateSlot,
)
from nodeagent.spec.keys import server_names
from nodeagent.spec.spec import NodeSpec

MAX_HISTORY_ENTRIES = 10
CONSUL_TIMEOUT_S = 180  # for an updated Consul to have a leader again

log = logging.getLogger(__name__)


@dataclass
class UpdateJob:
    """One run of nodeagent-update.service."""

    spec: NodeSpec
    host: Host
    updater: PackageManager
    _state: UpdateJobState = NEVER_RUN
    _installed_release: str = ""  # the release of nodeagent that this run has installed

    def run(self) -> None:
        """Install the updates if this node has an unused slot; then check which ones are due."""
        self._state = UpdateJobState.parse(self.host.files.read(paths.UPDATES))
        slot = (self.host.files.read(paths.UPDATE_SLOT) or "").strip()
        # The step `updates` replaces a damaged file when this node gets a slot.
        if slot.isdecimal() and int(slot) > self._state.last_slot:
            self._use_slot(int(slot))
        check_serial = self._state.check_serial
        with contextlib.suppress(HostError):
            check_serial = self._read_slot().check_serial
        try:
            due = self._check_and_download()
        except HostError as error:
            log.warning("%s", error)
            checked = replace(
                self._state, check_error=str(error), retry_after_s=error.retry_after_s
            )
        else:
            checked = replace(
                self._state,
                due=tuple(due.descriptions()),
                held=due.held,
                stops_containers=bool(due.packages) or due.restarts_engine,
                check_error="",
                retry_after_s=0.0,
                boot_needing_reboot=boot_needing_reboot(self.host, self.updater),
            )
        self._save(replace(checked, checked_at=self.host.clock.now(), check_serial=check_serial))

    def _save(self, state: UpdateJobState) -> None:
        self._state = state
        self.host.files.write(paths.UPDATES, state.dump(), 0o600)

    # -- Checking

    def _check_and_download(self) -> DueUpdates:
        """Return the updates that are due, and download them."""
        wanted = self.spec.updates.packages
        packages = DuePackages()
        restarts_engine = False
        if "security" in wanted or "engine" in wanted:
            packages = select_upgrades(self.spec.updates, self.updater)
            self.updater.fetch(packages.upgrades)
            restarts_engine = is_engine_outdated(self.host, self.updater)
        return DueUpdates(
            packages=packages.upgrades,
            held=packages.held,
            restarts_engine=restarts_engine,
            consul=newer_consul(self.spec, self.host) if "consul" in wanted else "",
            nodeagent=self._newer_nodeagent() if "nodeagent" in wanted else "",
        )

    def _newer_nodeagent(self) -> str:
        """Return the release that the servers offer to all nodes, if it is newer than this one.

        It is installed only while a server publishes it under its own key.
        """
        keys = KvKeys(self.spec.key_prefix)
        release = self._read_slot().release
        releases_of_servers = self.host.consul.get(keys.releases)
        if release not in {entry.value for entry in releases_of_servers.values()}:
            return ""
        is_newer = numbers_of_release(release) > version_numbers(__version__)
        return release if is_newer and release != self._installed_release else ""

    def _read_slot(self) -> UpdateSlot:
        key = KvKeys(self.spec.key_prefix).update_slot
        return UpdateSlot.parse(self.host.consul.get(key).get(key, ABSENT).value)

    # -- Installing

    def _use_slot(self, slot_number: int) -> None:
        """Install all updates that are due, and record the result."""
        history = self._state.history
        interrupted = history[-1] if history and history[-1].slot_number == slot_number else None
        update = interrupted or UpdateHistoryEntry(
            slot_number, self.host.clock.now(), (), ended_at=0.0, error=""
        )
        error = ""
        try:
            due = self._check_and_download()
            if not update.installed:
                update = replace(update, installed=tuple(due.descriptions()))
            self._save_in_history(update)
            self._install_all(due)
            error = self._verify_installed(due)
        except HostError as failure:
            error = str(failure)
            log.warning("%s", error)
        self._save_in_history(replace(update, ended_at=self.host.clock.now(), error=error))
        boot_id = boot_needing_reboot(self.host, self.updater)
        self._save(replace(self._state, last_slot=slot_number, due=(), boot_needing_reboot=boot_id))

    def _save_in_history(self, update: UpdateHistoryEntry) -> None:
        """Add an update to the history, replacing any earlier entry for the same slot."""
        earlier = [
            entry for entry in self._state.history if entry.slot_number != update.slot_number
        ]
        self._save(replace(self._state, history=(*earlier, update)[-MAX_HISTORY_ENTRIES:]))

    def _install_all(self, due: DueUpdates) -> None:
        """Install these updates. nodeagent comes last, because installing it restarts the agent."""
        for description in due.descriptions():
            log.info("update %s", description)
        self.updater.install(due.packages)
        if (due.packages or due.restarts_engine) and is_engine_outdated(self.host, self.updater):
            self.host.systemd.restart(paths.ENGINE_UNIT)
        if due.consul:
            self._update_consul(due.consul)
        if due.nodeagent:
            self._install_nodeagent(due.nodeagent.partition(" ")[2])
            self._installed_release = due.nodeagent

    def _update_consul(self, image: str) -> None:
        """Make the agent start Consul from the new image, and wait until it has a leader again.

        Raises HostError on a timeout.
        """
        host = self.host
        old_invocation = host.systemd.unit(paths.CONSUL_UNIT).invocation
        if self.spec.consul.runtime == "unit":
            PullArchive(image).apply(host)
            host.files.remove(paths.CONSUL_BINARY_SOURCE)
        else:
            old_invocation = "none of the unit's"
            host.system_engine.remove_container(consul_config.CONTAINER)
        for _ in polling.attempts(host.clock, interval_s=1, timeout_s=CONSUL_TIMEOUT_S):
            with contextlib.suppress(HostError):
                is_new = host.systemd.unit(paths.CONSUL_UNIT).invocation != old_invocation
                if is_new and host.consul.leader():
                    return
        raise HostError(
            "reach", "the newer Consul", f"it has had no leader for {CONSUL_TIMEOUT_S} s"
        )

    def _install_nodeagent(self, sha256: str) -> None:
        """Download a release from the first server that has it, and install it."""
        file = paths.STATE / "nodeagent.pyz"
        fetch_from_servers(self.host, server_names(self.spec.join), sha256, file, lambda: None)
        self.updater.install_nodeagent(file)
        self.host.files.remove(file)

    def _verify_installed(self, due: DueUpdates) -> str:
        """Return an error text if packages are still due, so that they are not retried forever."""
        if not due.packages:
            return ""
        still_due = select_upgrades(self.spec.updates, self.updater)
        left = {upgrade.name for upgrade in still_due.upgrades}
        names = [package.name for package in due.packages if package.name in left]
        return f"apt-get did not upgrade {', '.join(names)}" if names else ""
