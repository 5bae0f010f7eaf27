"""The step `identity`: checks that this node's data is present and its own, and finds its address.

A disk that was copied from a member, by a snapshot or an image, contains that member's state: its
node id in Consul and its certificate in the Swarm. The copy must not act as that member. So every
node keeps an `IdentityRecord` in identity.json, and compares it with the machine that it runs on
(docs/decisions.md#new-addresses-and-copied-disks).

This step only detects a copy, and stops the daemons that use the copied state. That state is moved
away at boot, before any daemon starts, by nodeagent-identity.service (agent/boot.py). `diagnose`
also calls `IdentityRecord.is_same_machine`, so that all three agree on what a copy is.

identity.json is kept across upgrades and downgrades. A new field needs a default, for the files
that older releases wrote; older releases ignore fields that they do not know.
"""

from __future__ import annotations

import contextlib
import re
from dataclasses import field, replace
from pathlib import Path
from typing import Literal

from nodeagent import __version__
from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.changes import RemoveContainer, RestartUnit, StopUnit, WriteFile
from nodeagent.agent.converge.plan import Plan, Step, block, change, done
from nodeagent.agent.steps import consul_config, mounts
from nodeagent.core import json_records, json_text, paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.fixes import in_words, safe
from nodeagent.shared.records.recovery_records import laptop_command
from nodeagent.spec.address import NoAddress, node_address
from nodeagent.spec.spec import NodeSpec, Role
from nodeagent.spec.value_types import NODE_NAME_PATTERN

# Instance ids that identify no machine: cloud-init's defaults for a provider that assigns none (its
# folder sources/), and the fixed ids of cloud-localds and common templates.
PLACEHOLDER_INSTANCE_IDS = (
    "iid-datasource",
    "iid-datasource-none",
    "iid-datasource-wsl",
    "nocloud",
    "iid-local01",
    "id-ovf",
    "iid-dsovf",
    "iid-dsconfigdrive",
    "iid-dsopenstack",
    "iid-dsopennebula",
    "iid-vmware-imc",
)

HOSTNAME_FILE = Path("/etc/hostname")  # the name for the next boot, hostname(5)

# The units, and the containers in the System Engine, that use the state on a copied disk.
STATEFUL_UNITS = (paths.ENGINE_UNIT, paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT)
_STATEFUL_CONTAINERS = (
    classic_swarm.MANAGER_CONTAINER,
    classic_swarm.JOIN_CONTAINER,
    consul_config.CONTAINER,
)

# The format of everything in paths.STATE. Raise it only when an older nodeagent would misread what
# this one writes: this step then blocks there, and advises installing a newer release.
STATE_FORMAT = 1
FIX_FOR_NEWER_STATE = "install the release that was here, or a later one"


class NewerStateError(ValueError):
    """The installed nodeagent is older than the one that has written this node's state."""


@frozen_dataclass
class IdentityRecord:
    """The content of identity.json: whose state is on this disk, and how that node was set up."""

    cluster: str
    machine_id: str  # of /etc/machine-id
    security: str = "off"  # on | off; files without it are from releases that had no security
    role: str = ""
    address: str = ""  # the node's address in the cluster
    instance: str = ""  # cloud-init's instance-id, which the provider assigns
    product: str = ""  # the firmware's product_uuid
    hostname: str = ""
    datacenter: str = ""
    domain: str = ""
    format: str = "1"

    @classmethod
    def parse(cls, text: str) -> IdentityRecord:
        """Return the record in this text of identity.json.

        Raises ValueError if the text is damaged, and its subclass NewerStateError if a newer
        release wrote it.
        """
        data = json_text.parse(text)
        # The format is checked first, because a newer one may have other fields and types.
        if isinstance(data, dict) and int(str(data.get("format", 1))) > STATE_FORMAT:
            raise NewerStateError(
                f"a newer nodeagent has written {paths.STATE} (format {data['format']}, and "
                f"{__version__} reads {STATE_FORMAT})"
            )
        return json_records.from_json(cls, data)

    def dump(self) -> str:
        return json_records.dump(self) + "\n"

    def is_same_machine(
        self, other: IdentityRecord, *, in_container: bool, is_original_alive: bool
    ) -> bool:
        """Whether both records describe the same machine.

        The instance id decides if both have one. The machine-id alone proves little: it is copied
        with the disk, and somebody may generate a new one. The same goes for the product UUID,
        which several machines on one host can share.

        `in_container` and `is_original_alive` determine how much the other fields prove if the
        instance ids differ.
        """
        if self.instance and self.instance == other.instance:
            return True
        if self.instance and other.instance:
            trusts_hostname = not in_container and not is_original_alive
            return self._has_only_new_instance_id(
                other, in_container=in_container, trusts_hostname=trusts_hostname
            )
        if self.machine_id != other.machine_id:
            return False
        if not self.product or not other.product:
            return True
        return self.product == other.product

    def _has_only_new_instance_id(
        self, other: IdentityRecord, *, in_container: bool, trusts_hostname: bool
    ) -> bool:
        """Whether the provider has given the same machine a new instance id.

        Proxmox and LXD do that when its user-data or host name is edited, and Proxmox also when its
        address is. The machine-id, the product UUID and the address must then be the same; with
        `trusts_hostname`, the same host name can stand in for the address. In a container, root may
        not be able to read the product UUID, which is the host's anyway.
        """
        if not self.machine_id or self.machine_id != other.machine_id:
            return False
        if self.product != other.product:
            return False
        if not self.product and not in_container:
            return False
        if self.address and self.address == other.address:
            return True
        if not trusts_hostname or not self.hostname:
            return False
        return self.hostname == other.hostname


@frozen_dataclass
class _RecordedRole:
    """The role in identity.json, which is read even if the rest is damaged or of a newer format."""

    role: Role


@frozen_dataclass
class IdentityState:
    """This machine's identity, and the recorded identity of the state on its disk."""

    machine_id: str
    hostname: str
    address: str  # "": the spec allows none of its addresses; see address_problem
    address_problem: str
    recorded: str | None  # the text of identity.json; None: there is none yet
    instance: str = ""  # as in the record, but "" for PLACEHOLDER_INSTANCE_IDS
    product: str = ""
    running_units: tuple[str, ...] = ()  # the STATEFUL_UNITS that are not stopped
    containers: tuple[str, ...] = ()  # ours in the System Engine that have to be removed
    namesake_address: str = ""  # of this disk's original, if that is alive and has the same name
    has_joined_swarm: bool = False
    keeps_recorded_name: bool = False  # a renamed worker first has to leave under its old name
    in_container: bool = False  # so it shares its product UUID with others
    original_address: str = ""  # of a live machine from whose backup this one may be restored
    disks: mounts.DisksState = field(default_factory=mounts.DisksState)

    def desired_record(self, spec: NodeSpec) -> IdentityRecord:
        """Return the record that this machine should have under this spec."""
        return IdentityRecord(
            cluster=spec.cluster,
            machine_id=self.machine_id,
            security="on" if spec.is_secured else "off",
            role=spec.role,
            address=self.address,
            instance=self.instance,
            product=self.product,
            hostname=self.hostname,
            datacenter=spec.datacenter,
            domain=spec.domain,
            format=str(STATE_FORMAT),
        )

    def copied_from(self, spec: NodeSpec) -> IdentityRecord | None:
        """Return the record if it describes another machine; None if it describes this one.

        Raises ValueError if the record cannot be read.
        """
        if self.recorded is None:
            return None
        recorded = IdentityRecord.parse(self.recorded)
        this_machine = self.desired_record(spec)
        is_original_alive = self.original_address != ""
        if recorded.is_same_machine(
            this_machine, in_container=self.in_container, is_original_alive=is_original_alive
        ):
            return None
        return recorded

    @property
    def has_machine_id(self) -> bool:
        """False on an image's first boot, until systemd has generated the id."""
        return is_machine_id(self.machine_id)


def is_machine_id(text: str) -> bool:
    """Whether /etc/machine-id contains an id, rather than a placeholder: see machine-id(5)."""
    return text not in ("", "uninitialized")


def observe(spec: NodeSpec, host: Host) -> IdentityState:
    """Observe the machine and its disks, and find containers that must not run with their state."""
    state = replace(observe_without_daemons(spec, host), disks=mounts.observe(host))
    unwanted: tuple[str, ...] = ()
    if mounts.check_missing_disks(state.disks):
        # It would offer a classic Swarm an Engine without its data.
        unwanted = (classic_swarm.JOIN_CONTAINER,)
    if state.recorded is None:
        state = replace(state, namesake_address=_find_live_namesake(state, host))
    elif is_copied(spec, state):
        unwanted = _STATEFUL_CONTAINERS
    if not unwanted or host.system_engine.info() is None:  # without it no container runs
        return state
    containers = tuple(name for name in unwanted if host.system_engine.container(name))
    return replace(state, containers=containers)


def observe_without_daemons(spec: NodeSpec, host: Host) -> IdentityState:
    """Return what can be observed while no daemon runs yet, as at boot."""
    try:
        address = node_address(spec, host)
        address_problem = ""
    except NoAddress as error:
        address = ""
        address_problem = error.cause

    def read(path: Path) -> str:
        return (host.files.read(path) or "").strip()

    def is_running(unit: str) -> bool:
        return host.systemd.unit(unit).active not in ("inactive", "failed", "")

    instance = read(paths.INSTANCE_ID)
    if instance in PLACEHOLDER_INSTANCE_IDS:
        instance = ""
    keeps_recorded_name = False
    if spec.role == "worker":
        keeps_recorded_name = read(paths.SWARM_MODE) == "native"
    state = IdentityState(
        machine_id=read(paths.MACHINE_ID),
        hostname=host.network.hostname(),
        address=address,
        address_problem=address_problem,
        recorded=host.files.read(paths.IDENTITY),
        instance=instance,
        product=_read_product_uuid(host),
        in_container=host.files.exists(paths.IN_CONTAINER),
        running_units=tuple(unit for unit in STATEFUL_UNITS if is_running(unit)),
        has_joined_swarm=host.files.exists(paths.SWARM_MODE),
        keeps_recorded_name=keeps_recorded_name,
    )
    return replace(state, original_address=_find_live_original(state, host))


def _read_product_uuid(host: Host) -> str:
    """Return the firmware's product UUID; "" if there is none, or root cannot read it.

    In an unprivileged container the file belongs to the host's root.
    """
    with contextlib.suppress(HostError):
        return (host.files.read(paths.PRODUCT_UUID) or "").strip()
    return ""


def _find_live_original(state: IdentityState, host: Host) -> str:
    """Return the recorded address if another machine's Consul answers there; otherwise "".

    This is checked only after the instance id has changed. A machine that is restored from a backup
    while its original still runs has the same host name, which then proves nothing.
    """
    recorded = _parse_or_none(state.recorded)
    if recorded is None or recorded.instance in ("", state.instance):
        return ""
    if not recorded.address:
        return ""
    for interface in host.network.interfaces():
        own_address = interface.address.partition("/")[0]
        if own_address == recorded.address:
            return ""
    return _address_if_consul_answers(recorded.address, host)


def _find_live_namesake(state: IdentityState, host: Host) -> str:
    """Return the address of this disk's original if it is alive and has this host name; else "".

    The original is the machine whose state was most recently moved to paths.QUARANTINE.
    """
    numbers = [int(name) for name in host.files.names(paths.QUARANTINE) if name.isdigit()]
    if not numbers:
        return ""
    latest = paths.QUARANTINE / str(max(numbers))
    former_text = host.files.read(latest / paths.IDENTITY.name)
    former = _parse_or_none(former_text)
    if former is None or former.hostname != state.hostname:
        return ""
    if former.address in ("", state.address):
        return ""
    return _address_if_consul_answers(former.address, host)


def _address_if_consul_answers(address: str, host: Host) -> str:
    """Return the address if Consul's gossip port is reachable there; otherwise ""."""
    if host.network.can_connect(f"{address}:{port_numbers.CONSUL_GOSSIP_PORT}"):
        return address
    return ""


def _parse_or_none(text: str | None) -> IdentityRecord | None:
    """Return None for a missing or unreadable record; `diff` reports what is wrong with it."""
    try:
        return IdentityRecord.parse(text or "")
    except ValueError:
        return None


def is_copied(spec: NodeSpec, state: IdentityState) -> bool:
    """Whether this disk's state belongs to another machine, as far as its record can be read."""
    try:
        return state.has_machine_id and state.copied_from(spec) is not None
    except ValueError:
        return False


def diff(spec: NodeSpec, state: IdentityState) -> Plan:
    """Record whose state this is; block where the spec or the machine contradicts the record."""
    if not re.fullmatch(NODE_NAME_PATTERN, state.hostname):
        return block(
            f"the host name {state.hostname!r} cannot name a node: letters, digits and dashes can",
            fix=safe("hostnamectl set-hostname NAME"),
        )
    if not state.has_machine_id:
        return block(
            f"{paths.MACHINE_ID} is empty",
            fix=in_words("systemd-machine-id-setup, then reboot", "restarts"),
        )
    missing_disk_plan = mounts.check_missing_disks(state.disks)
    try:
        copied_from = state.copied_from(spec)
        recorded = None
        if state.recorded is not None:
            recorded = IdentityRecord.parse(state.recorded)
    except NewerStateError as error:
        return block(str(error), fix=FIX_FOR_NEWER_STATE)
    except ValueError:
        return block(
            f"{paths.IDENTITY} does not name the machine that it belongs to",
            fix=f"if this machine has always been in cluster {spec.cluster}: rm {paths.IDENTITY}",
        )
    if copied_from is not None and (state.running_units or not missing_disk_plan):
        return _quarantine_copied_state(state)
    if missing_disk_plan:
        removals = [RemoveContainer(name) for name in state.containers]
        return change(*removals) if removals else missing_disk_plan
    disk_plan = mounts.restart_for_late_mounts(state.disks) or mounts.update_record(state.disks)
    return (
        disk_plan or _check_address_and_name(spec, state) or _update_record(spec, state, recorded)
    )


def _quarantine_copied_state(state: IdentityState) -> Plan:
    """Stop the daemons that use another machine's state, and quarantine that state as at boot."""
    units_to_stop: tuple[str, ...] = ()
    if state.running_units:
        # The socket first: it would start the Engine again.
        units_to_stop = (paths.ENGINE_SOCKET_UNIT, *state.running_units)
    return change(
        *(RemoveContainer(name) for name in state.containers),
        *(StopUnit(name, "its state is another machine's") for name in units_to_stop),
        # This unit may write to the Engine's files, which the agent's own unit may not.
        RestartUnit(paths.IDENTITY_UNIT, "this disk was copied from another machine"),
    )


def _check_address_and_name(spec: NodeSpec, state: IdentityState) -> Plan | None:
    """Block if this machine cannot be in the cluster with its address or its name; else None."""
    if state.address_problem:
        fix = f"edit address in {paths.SPEC}"
        if state.recorded:  # it has had an address before
            recover = laptop_command(spec.cluster)
            fix += f"; if its network has new addresses, on your computer: {recover}"
            return block(state.address_problem, fix=fix, code="recovery-advised")
        return block(state.address_problem, fix=fix)
    if state.namesake_address:
        # In Consul it would treat that node's services and checks as its own, and deregister them.
        return block(
            f"this disk was copied from {state.hostname}, which runs at {state.namesake_address}, "
            "and this machine has its name",
            fix="hostnamectl set-hostname NAME, on this one",
        )
    return None


def _update_record(spec: NodeSpec, state: IdentityState, recorded: IdentityRecord | None) -> Plan:
    """Write or update this node's record; block on settings that a running node cannot change."""
    record = state.desired_record(spec)
    if (spec.consul.port_offset or 0) != port_numbers.CONSUL_OFFSET:
        offset = port_numbers.CONSUL_OFFSET or "no value"
        return block(
            f"this node was installed with {offset} for consul.port_offset",
            fix=f"restore that setting in {paths.SPEC}"
            if state.has_joined_swarm
            else "nodeagent install",
        )
    if recorded is None:
        return _write_record(record)

    fixed_keys = ["cluster"]
    if state.has_joined_swarm:
        # Consul would restart with the new values, and no member would know this node any more.
        fixed_keys += ["datacenter", "domain"]
    for key in fixed_keys:
        recorded_value = getattr(recorded, key)
        spec_value = getattr(spec, key)
        if recorded_value not in ("", spec_value):
            return block(
                f"this node is in {key} {recorded_value}, and the spec says {spec_value}",
                fix=f"restore `{key}: {recorded_value}` in {paths.SPEC}",
            )
    if recorded.security != record.security:
        return block(
            f"security was {recorded.security} when this node was created, and the spec says "
            f"{record.security}: a running cluster cannot be switched",
            fix=f"restore the old setting in {paths.SPEC}, or create a new cluster",
        )

    # A new role or name is recorded by the step `role` (agent/role.py), which
    # first takes the node out of the cluster under the old one.
    record = replace(record, role=recorded.role or spec.role)
    if state.keeps_recorded_name and recorded.hostname:
        record = replace(record, hostname=recorded.hostname)
    if recorded != record:
        return _write_record(record)
    return done(f"{state.hostname} at {state.address}")


def _write_record(record: IdentityRecord) -> Plan:
    return change(WriteFile(paths.IDENTITY, record.dump(), 0o600))


def former_name(spec: NodeSpec, host: Host) -> str:
    """Return the name under which this worker is in its cluster, if it was renamed since; else "".

    A new name counts only if the next boot will have it, too: until DHCP or cloud-init has set the
    name, a machine may briefly have another one. In a classic Swarm the name is in the Engine's
    certificate, and the result is always "".
    """
    recorded = _parse_or_none(host.files.read(paths.IDENTITY))
    if recorded is None or recorded.role != "worker":
        return ""
    hostname = host.network.hostname()
    if recorded.hostname in ("", hostname):
        return ""
    if not re.fullmatch(NODE_NAME_PATTERN, hostname):
        return ""
    next_hostname = (host.files.read(HOSTNAME_FILE) or "").strip()
    if short_hostname(next_hostname) != hostname:
        return ""
    state = observe_without_daemons(spec, host)
    if not state.has_machine_id or not state.keeps_recorded_name:
        return ""
    if state.copied_from(spec) is not None:
        return ""
    return recorded.hostname


def recorded_address(files: Files) -> str:
    """Return this node's address in its cluster; "" if no readable record contains it."""
    try:
        return IdentityRecord.parse(files.read(paths.IDENTITY) or "{}").address
    except (HostError, ValueError):
        return ""


def recorded_role(text: str | None) -> Role | Literal[""]:
    """Return the role that a node has in its cluster, given the text of its identity.json.

    Returns "" if the role is missing or unknown, or the text is damaged, which `diff` reports.
    """
    recorded = json_records.parse(_RecordedRole, text)
    return recorded.role if recorded else ""


STEP = Step("identity", requires=(), observe=observe, diff=diff)
