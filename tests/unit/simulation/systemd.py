"""The service manager of one machine, and what the programs of its units do when they start."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from subprocess import TimeoutExpired

from nodeagent.agent import boot
from nodeagent.agent.classic import cluster_store
from nodeagent.agent.features.updates.job import UpdateJob
from nodeagent.agent.steps import dns, guard
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import DiskMount, Rule, Unit
from tests.unit.simulation.certificates import PKI, is_trusted


@dataclass(frozen=True)
class EnginePort:
    """The Docker Engine's TCP port, with the texts of the files that its last start has read."""

    address: str
    is_plain: bool  # without TLS
    certificate: str = ""
    authorities: str = ""
    token: str = ""  # for Consul, from the Engine's environment


class FakeSystemd:
    """Fulfils `Systemd`. A unit starts at once, or fails; nothing is pending."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.units = {
            paths.ENGINE_UNIT: Unit("loaded", "active", "run-0", "enabled"),
            paths.SYSTEM_ENGINE_UNIT: Unit("loaded", "inactive", "", "disabled"),
            paths.CONSUL_UNIT: Unit("loaded", "inactive", "", "disabled"),
            paths.METADATA_BLOCK_UNIT: Unit("loaded", "inactive", "", "disabled"),
            paths.GRUB_UNIT: Unit("loaded", "inactive", "", "static"),
            paths.UPDATE_UNIT: Unit("loaded", "inactive", "", "static"),
            paths.DNS_UNIT: Unit("loaded", "inactive", "", "disabled"),
            paths.AGENT_UNIT: Unit("loaded", "active", "run-0", "enabled"),
            dns.RESOLVED_UNIT: Unit("loaded", "active", "run-0", "enabled"),
            paths.IDENTITY_UNIT: Unit("loaded", "inactive", "", "enabled"),
        }
        self.loaded_units: dict[Path, str] = {}  # unit files as the last `reload` has read them
        self.port: EnginePort | None = None
        self.failing_units: dict[str, tuple[str, ...]] = {}  # with the lines that each one logs
        self.fatal_options: dict[str, str] = {}  # a piece of daemon.json: the Engine's last words
        self.failing_commands: dict[str, str] = {}  # the program of a command: its error
        self.executed: list[tuple[str, ...]] = []  # commands given to `execute`
        self.notifications: list[dict[str, str]] = []  # what the agent has sent by sd_notify
        self.disks: tuple[DiskMount, ...] = ()  # mounted, or to be; outermost first
        self.restarts = 0  # of all units but systemd-resolved
        self.reboots = 0
        self.reloads = 0  # of single units
        self._engine_errors: tuple[str, ...] = ()  # logged by the Engine's last start

    def is_running(self) -> bool:
        return True

    def unit(self, name: str) -> Unit:
        return self.units.get(name, Unit("not-found", "inactive"))

    def show_units(self, *names: str) -> Mapping[str, Unit]:
        return {name: self.unit(name) for name in names}

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[DiskMount, ...]]:
        return {
            path: tuple(disk for disk in self.disks if path.is_relative_to(disk.mount_point))
            for path in paths
        }

    def _existing_unit(self, operation: str, name: str) -> Unit:
        """Return the unit; raise HostError if there is none."""
        unit = self.unit(name)
        if not unit.exists:
            raise HostError(f"run systemctl {operation} for", name, f"Unit {name} is {unit.load}.")
        return unit

    # Start and stop.

    def start(self, name: str) -> None:
        unit = self._existing_unit("start", name)
        if unit.is_active:
            return
        self._require_disks(name)
        if name == paths.IDENTITY_UNIT:  # a program that ends at once: it is inactive again
            boot.prepare(self.machine.spec, self.machine.host)
            return
        invocation = f"run-{next(self.machine.world.ids)}"
        self.machine.clock.t += 0.01
        now_s = self.machine.clock.t
        unit = replace(unit, started_at_s=now_s, main_started_at_s=now_s, invocation=invocation)
        is_failing = name in self.failing_units
        if name == paths.ENGINE_UNIT:
            if paths.ENGINE_DROP_IN in self.loaded_units:
                with contextlib.suppress(HostError):
                    cluster_store.prepare(self.machine.host)
            is_failing = is_failing or not self._engine_can_start()
        if is_failing:
            self.units[name] = replace(unit, active="failed", result="exit-code")
            raise HostError("run systemctl start for", name, f"Job for {name} failed")
        self.units[name] = replace(unit, active="active", result="success")
        self._run_program(name)
        if name == paths.UPDATE_UNIT:  # a program that has ended
            self.units[name] = replace(self.units[name], active="inactive")

    def _require_disks(self, name: str) -> None:
        """Raise HostError for what needs a disk that belongs there and is away."""
        if name not in (paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT):
            return
        if not all(disk.is_mounted for disk in self.mounts(paths.CONSUL_DATA)[paths.CONSUL_DATA]):
            raise HostError("run systemctl start for", name, "A dependency job failed")

    def start_no_block(self, name: str) -> None:
        with contextlib.suppress(HostError):
            self.start(name)

    def restart_no_block(self, name: str) -> None:
        with contextlib.suppress(HostError):
            self.restart(name)

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)
        if name != dns.RESOLVED_UNIT:
            self.restarts += 1

    def stop(self, name: str) -> None:
        unit = self.unit(name)
        if not unit.exists:
            return
        self.units[name] = replace(unit, active="inactive")
        if name == paths.METADATA_BLOCK_UNIT:
            self.machine.network.guard_rules = ()
        elif name == paths.DNS_UNIT:
            self.machine.network.has_dns_address = False
            self.machine.network.dns_rules = ()
            self.machine.resolver.domains = ()
        elif name == dns.RESOLVED_UNIT:
            self.machine.network.is_resolved_listening = False

    # What a unit's program does once it has started.

    def _run_program(self, name: str) -> None:
        if name == paths.SYSTEM_ENGINE_UNIT:
            self._run_system_engine()
        elif name == paths.CONSUL_UNIT:
            needed = (paths.CONSUL_BINARY, paths.CONSUL_CONFIG)
            if all(map(self.machine.files.exists, needed)):  # the unit's conditions
                self.machine.start_consul()
            else:
                self.stop(name)
        elif name == paths.ENGINE_UNIT:
            self.machine.engine.read_options(is_start=True)
            self.machine.engine.read_membership()
        elif name == paths.METADATA_BLOCK_UNIT:
            self.machine.network.guard_rules = guard.ROUTING_RULES
        elif name == paths.UPDATE_UNIT:
            UpdateJob(self.machine.spec, self.machine.host, self.machine.updater).run()
        elif name == paths.DNS_UNIT:
            self._set_up_dns()
        elif name == dns.RESOLVED_UNIT:
            is_told_to_listen = self.machine.files.exists(dns.RESOLVED_DROP_IN)
            is_port_free = not self.machine.network.other_dns_listeners
            self.machine.network.is_resolved_listening = is_told_to_listen and is_port_free

    def _run_system_engine(self) -> None:
        self.machine.hung_programs.discard("the System Engine")
        self.machine.files.directories.add(paths.SYSTEM_CONTAINERS)
        self.machine.system_engine.forget_missing_containers()
        if self.machine.files.exists(paths.SYSTEM_ENGINE_DROP_IN):
            self.disable(paths.CONSUL_UNIT)
            self.machine.files.write(paths.CONSUL_IN_ENGINE, "", 0o644)
        for container in self.machine.system_engine.containers:
            self.machine.system_engine.start_container(container)

    def _set_up_dns(self) -> None:
        """Add the address for DNS, and the rules by which other machines get no answer from it."""
        self.machine.network.has_dns_address = True
        lines = (self.machine.files.read(paths.DNS_ENVIRONMENT) or "").splitlines()
        environment = dict(line.split("=", 1) for line in lines)
        domains = (environment["DOMAIN"],) if "DOMAIN" in environment else ()
        self.machine.resolver.domains = domains
        rules = []
        for peer in environment.get("PEERS", "").strip('"').split():
            network, _, _ = peer.partition("@")
            address, prefix_length = network.split("/")
            packets = {f"src {dns.ADDRESS}", f"dst {address}", f"dstlen {prefix_length}"}
            rules.append(Rule(102, frozenset(packets), "prohibit"))
        self.machine.network.dns_rules = tuple(rules)

    # The Docker Engine's start: its options, its environment, its port.

    def _engine_can_start(self) -> bool:
        """Whether the Engine starts with its present files. If so, open its port or close it."""
        text = self.machine.files.read(paths.DAEMON_JSON) or ""
        errors = [error for piece, error in self.fatal_options.items() if piece in text]
        if store_error := self.machine.engine.start_error():
            errors.append(store_error)
        self._engine_errors = tuple(errors)
        return not errors and self._set_up_engine_port()

    def _set_up_engine_port(self) -> bool:
        """Open the Engine's port, or close it; False if a file for it is missing or wrong."""
        files = self.machine.files
        address = self._start_port_unit()
        options = json.loads(files.read(paths.DAEMON_JSON) or "{}")
        is_plain = not options.get("tlsverify")
        token = ""
        drop_in = self.loaded_units.get(paths.ENGINE_DROP_IN)
        if drop_in:
            environment_file = re.findall(r"EnvironmentFile=(\S+)", drop_in)[0]
            environment = files.read(Path(environment_file))
            if environment is None:
                return False
            variables = dict(line.split("=", 1) for line in environment.splitlines())
            token = variables["CONSUL_HTTP_TOKEN"]
            assert "ExecStartPre=+/bin/sh" in drop_in
            if is_plain and address:
                self.stop(paths.ENGINE_PORT_UNIT)
                address = ""
        certificate = ""
        authorities = ""
        if not is_plain:
            certificate = files.read(Path(options["tlscert"])) or ""
            key = files.read(Path(options["tlskey"])) or ""
            authorities = files.read(Path(options["tlscacert"])) or ""
            is_valid = certificate == key and PKI.is_pair(key) and is_trusted(key, authorities)
            if not is_valid:
                return False
        self.port = None
        if address:
            self.port = EnginePort(address, is_plain, certificate, authorities, token)
        return True

    def _start_port_unit(self) -> str:
        """Start the socket unit of the Engine's port; return the address it listens at, or ""."""
        has_drop_in = bool(self.loaded_units.get(paths.ENGINE_DROP_IN))
        if has_drop_in and paths.ENGINE_PORT_UNIT in self.units:
            self.start(paths.ENGINE_PORT_UNIT)
        if not self.unit(paths.ENGINE_PORT_UNIT).is_active:
            return ""
        socket_unit = self.loaded_units.get(paths.ENGINE_PORT_SOCKET, "")
        address = re.search(r"ListenStream=(\S+)", socket_unit)
        return address[1] if address else ""

    # Unit files.

    def enable(self, name: str) -> None:
        self._set_at_boot("enable", name)

    def _set_at_boot(self, verb: str, name: str) -> None:
        """Write or remove the link in a directory, by which the real one knows it, too."""
        self.units[name] = replace(self._existing_unit(verb, name), enabled=f"{verb}d")
        if name == paths.SYSTEM_ENGINE_UNIT:
            self.machine.files.remove(paths.SYSTEM_ENGINE_AT_BOOT)
            if verb == "enable":
                self.machine.files.write(paths.SYSTEM_ENGINE_AT_BOOT, "", 0o644)

    def disable(self, name: str) -> None:
        self._existing_unit("disable", name)
        self.stop(name)
        self._set_at_boot("disable", name)

    def disable_without_stop(self, name: str) -> None:
        self._set_at_boot("disable", name)

    def daemon_reload(self) -> None:
        for path in (paths.ENGINE_DROP_IN, paths.ENGINE_PORT_SOCKET):
            self.loaded_units.pop(path, None)
            text = self.machine.files.read(path)
            if text is not None:
                self.loaded_units[path] = text
        if paths.ENGINE_PORT_SOCKET in self.loaded_units:
            unit = Unit("loaded", "inactive", "", "disabled")
            self.units.setdefault(paths.ENGINE_PORT_UNIT, unit)
        elif not self.unit(paths.ENGINE_PORT_UNIT).is_active:
            self.units.pop(paths.ENGINE_PORT_UNIT, None)

    def reload_unit(self, name: str) -> None:
        self._existing_unit("reload", name)
        self.machine.engine.read_options(is_start=False)
        self.reloads += 1

    # Everything else that systemd is asked to do.

    def reboot(self) -> None:
        self.reboots += 1

    def execute(self, *command: str) -> str:
        """Record the command, and carry it out if it is `rm -rf PATH…` or `mv PATH PATH`."""
        self.executed.append(command)
        if self.machine.is_slow:
            raise HostError("run", command[0], "no answer") from TimeoutExpired(command, 10)
        if self.machine.config_error and "validate" in command:
            raise HostError("run", command[0], self.machine.config_error)
        if command[0] in self.failing_commands:
            raise HostError("run", command[0], self.failing_commands[command[0]])
        if command[0] == "systemd-run" and f"--unit={paths.RESTORE_UNIT}" in command:
            self.units[paths.RESTORE_UNIT] = Unit("loaded", "active")  # the others end at once
        if "rm" in command:
            for path in command[command.index("-rf") + 1 :]:
                self.machine.files.remove_tree(Path(path))
        if "mv" in command:
            source, target = (Path(word.replace("$$", "$")) for word in command[-2:])
            self.machine.files.texts[target] = self.machine.files.texts.pop(source)
        return f"Consul v{self.machine.consul.binary_version}\n" if command[-1] == "version" else ""

    def last_lines(self, name: str, count: int) -> tuple[str, ...]:
        lines = self._engine_errors if name == paths.ENGINE_UNIT else ()
        return self.failing_units.get(name, lines)[-count:]

    def notify(self, **values: str) -> None:
        self.notifications.append(values)
