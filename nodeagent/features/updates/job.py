"""What nodeagent-update.service does: look for updates of this machine, and make them in its turn.

The step `updates` starts it and says whose turn it is. It runs apart from the agent, which goes on
meanwhile, and may itself be replaced. What it has found and done stands in `paths.UPDATES`: a run
that was killed is made up for by the next one.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from nodeagent import __version__, paths
from nodeagent.converge.changes import fetch_from_servers
from nodeagent.converge.consul_changes import PullArchive
from nodeagent.errors import HostError
from nodeagent.features.updates import package_selection
from nodeagent.features.updates.package_selection import DuePackages
from nodeagent.features.updates.rolling_update import numbers_of_release
from nodeagent.features.updates.step import ENGINE_PACKAGES
from nodeagent.machine.model import ABSENT
from nodeagent.machine.package_manager import Updater, Upgrade
from nodeagent.machine.protocols import Host
from nodeagent.machine.versions import numbers
from nodeagent.spec.spec import NodeSpec, server_names
from nodeagent.steps.consul import consul_config
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import KEPT_UPDATES, Turn, Update, Work

log = logging.getLogger(__name__)

CONSUL_S = 180  # how long a newer Consul may take until it has a leader


@dataclass(frozen=True)
class Due:
    """The updates that this machine can have, of those that the spec asks for."""

    packages: tuple[Upgrade, ...] = ()
    held: tuple[str, ...] = ()
    restarts_engine: bool = False  # it still runs what an earlier update has replaced
    consul: str = ""  # the image, if its name means a newer one by now
    nodeagent: str = ""  # the newest release, as `VERSION SHA256`, if it is newer than this one

    def sentences(self) -> Iterator[str]:
        yield from map(str, self.packages)
        if self.restarts_engine:
            yield "restart of the updated Engine"
        if self.consul:
            yield self.consul
        if self.nodeagent:
            yield f"nodeagent {__version__} to {self.nodeagent.partition(' ')[0]}"


@dataclass
class Updating:
    """One run of the unit."""

    spec: NodeSpec
    host: Host
    updater: Updater
    _work: Work = field(default_factory=Work)
    _installed: str = ""  # the release that this run has put in place of its own

    def run(self) -> None:
        """Make use of this node's turn, if it has one, and look what is due."""
        self._work = Work.parse(self.host.files.read(paths.UPDATES))
        turn = int(self.host.files.read(paths.UPDATE_SLOT) or 0)
        if turn > self._work.turn:
            self._make_use_of(turn)
        look = self._work.look
        with contextlib.suppress(HostError):
            look = self._turn_record().look
        try:
            due = self._look()
        except HostError as error:
            log.warning("%s", error)
            self._write(looked=self.host.clock.now(), look=look, trouble=str(error))
            return
        self._write(
            looked=self.host.clock.now(),
            look=look,
            due=tuple(due.sentences()),
            held=due.held,
            stops_containers=bool(due.packages) or due.restarts_engine,
            trouble="",
            reboot_in=self._boot_to_end(),
        )

    def _write(self, **changes: Any) -> None:
        self._work = replace(self._work, **changes)
        self.host.files.write(paths.UPDATES, self._work.dump(), 0o600)

    # -- what is due

    def _look(self) -> Due:
        """Return what is due, and download it."""
        wanted = self.spec.updates.packages
        packages = DuePackages()
        restarts_engine = False
        if "security" in wanted or "engine" in wanted:
            packages = package_selection.look(self.spec.updates, self.updater)
            self.updater.fetch(packages.upgrades)
            restarts_engine = self._is_engine_outdated()
        return Due(
            packages=packages.upgrades,
            held=packages.held,
            restarts_engine=restarts_engine,
            consul=self._newer_consul() if "consul" in wanted else "",
            nodeagent=self._newer_nodeagent() if "nodeagent" in wanted else "",
        )

    def _is_engine_outdated(self) -> bool:
        """Whether the Engine was started before one of its packages was installed.

        Debian's package leaves the restart to its owner. The Engine's version does not show a
        patch of the distribution's, or a newer containerd or runc.
        """
        engine = self.host.systemd.unit(paths.ENGINE_UNIT)
        return self.updater.was_installed_since(ENGINE_PACKAGES, engine.began_s)

    def _newer_consul(self) -> str:
        """Return Consul's image if its registry has a newer one; the owner's archive stays."""
        consul = self.spec.consul
        if consul.runtime == "binary" or consul.archive:
            return ""
        if consul.runtime == "unit":
            program_of = self.host.files.read(paths.CONSUL_BINARY_OF) or ""
            own_id = program_of.partition(" ")[2]
            return consul.image if self.host.images.id(consul.image) != own_id else ""
        engine = self.host.system_engine
        engine.pull_image(consul.image, lambda: None)
        return consul.image if engine.is_outdated(consul_config.CONTAINER) else ""

    def _newer_nodeagent(self) -> str:
        """Return the newest release that the servers have for all nodes, if this one is older.

        An acting server of release 0.1.0 also takes what a worker has registered. So only what a
        server has written down itself is installed.
        """
        keys = Keys(self.spec.key_prefix)
        release = self._turn_record().release
        releases_of_servers = self.host.consul.get(keys.releases)
        if release not in {entry.value for entry in releases_of_servers.values()}:
            return ""
        is_newer = numbers_of_release(release) > numbers(__version__)
        return release if is_newer and release != self._installed else ""

    def _turn_record(self) -> Turn:
        key = Keys(self.spec.key_prefix).update_turn
        return Turn.parse(self.host.consul.get(key).get(key, ABSENT).value)

    def _boot_to_end(self) -> str:
        """Return the id of this boot if the machine needs another one.

        Some packages ask for it. Debian's kernels do not, unless unattended-upgrades is installed.
        """
        is_asked_for = self.host.files.exists(paths.REBOOT_REQUIRED)
        if not is_asked_for and not self.updater.has_new_kernel():
            return ""
        return (self.host.files.read(paths.BOOT_ID) or "").strip()

    # -- making it

    def _make_use_of(self, turn: int) -> None:
        """Make all updates that are due, and note how that went."""
        history = self._work.history
        interrupted = history[-1] if history and history[-1].turn == turn else None
        update = interrupted or Update(turn, self.host.clock.now(), ())
        error = ""
        try:
            due = self._look()
            if not update.made:
                update = replace(update, made=tuple(due.sentences()))
            self._note(update)
            self._make(due)
            error = self._left_of(due)
        except HostError as failure:
            error = str(failure)
            log.warning("%s", error)
        self._note(replace(update, ended=self.host.clock.now(), error=error))
        self._write(turn=turn, due=(), reboot_in=self._boot_to_end())

    def _note(self, update: Update) -> None:
        """Keep this among the last updates, in place of what was noted of it before."""
        earlier = [entry for entry in self._work.history if entry.turn != update.turn]
        self._write(history=(*earlier, update)[-KEPT_UPDATES:])

    def _make(self, due: Due) -> None:
        """Make these updates; nodeagent comes last, as its new release starts a new agent."""
        for sentence in due.sentences():
            log.info("update %s", sentence)
        self.updater.install(due.packages)
        if (due.packages or due.restarts_engine) and self._is_engine_outdated():
            self.host.systemd.restart(paths.ENGINE_UNIT)
        if due.consul:
            self._renew_consul(due.consul)
        if due.nodeagent:
            self._install(due.nodeagent.partition(" ")[2])
            self._installed = due.nodeagent

    def _renew_consul(self, image: str) -> None:
        """Have the agent start Consul from the new image, and wait until it has a leader again.

        Raises HostError when that takes too long.
        """
        host = self.host
        old_run = host.systemd.unit(paths.CONSUL_UNIT).invocation
        if self.spec.consul.runtime == "unit":
            PullArchive(image).apply(host)
            host.files.remove(paths.CONSUL_BINARY_OF)
        else:
            old_run = "none of the unit's"
            host.system_engine.remove_container(consul_config.CONTAINER)
        clock = host.clock
        deadline = clock.monotonic() + CONSUL_S
        while clock.monotonic() < deadline:
            with contextlib.suppress(HostError):
                is_new = host.systemd.unit(paths.CONSUL_UNIT).invocation != old_run
                if is_new and host.consul.leader():
                    return
            clock.wait(1)
        raise HostError("reach", "the newer Consul", f"it has had no leader for {CONSUL_S} s")

    def _install(self, sha256: str) -> None:
        """Get a release from the first server that gives it, and install it."""
        file = paths.STATE / "nodeagent.pyz"
        fetch_from_servers(self.host, server_names(self.spec.join), sha256, file, lambda: None)
        self.updater.install_nodeagent(file)
        self.host.files.remove(file)

    def _left_of(self, due: Due) -> str:
        """Return what is due after its update as before it, so that it is not tried for ever."""
        if not due.packages:
            return ""
        still_due = package_selection.look(self.spec.updates, self.updater)
        left = {upgrade.name for upgrade in still_due.upgrades}
        names = [package.name for package in due.packages if package.name in left]
        return f"apt-get has left {', '.join(names)} as it was" if names else ""
