"""The step `identity`: this node's data is here and is its own, and it has one address.

A disk that was copied from a member, by a snapshot or an image, brings that member's state along:
its node id in Consul, its certificate in the Swarm. The copy must not go on as that member. So
every node keeps a `Record` of itself in identity.json, and compares it with the machine it finds
itself on (docs/decisions/0014).

This step only recognises a copy and stops what runs by it. The state is put aside at boot, before
any daemon starts, by nodeagent-identity.service (agent/cloned_disk.py). `diagnose` asks
`Record.is_of`, too, so that all three agree on what a copy is.

identity.json outlives upgrades and downgrades. A new field needs a default, for the files that
older releases wrote; older releases ignore fields that they do not know.
"""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, get_args

from nodeagent import __version__, paths
from nodeagent.converge.changes import RemoveContainer, RestartUnit, StopUnit, WriteFile
from nodeagent.converge.plan import Plan, Step, block, change, done
from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.model import short_name
from nodeagent.machine.protocols import Files, Host
from nodeagent.spec.address import NoAddress, address_of
from nodeagent.spec.spec import NodeSpec, Role
from nodeagent.steps.classic import membership
from nodeagent.steps.consul import consul_config
from nodeagent.steps.node import data_disks
from nodeagent.steps.node.data_disks import DisksState

NODE_NAME = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"  # RFC 1123; Network.hostname() is lower case

# Instance ids that name no machine: what cloud-init calls every machine to which its provider gave
# no name (its folder sources/), and what cloud-localds and common templates call all of theirs.
NO_INSTANCE = (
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

HOSTNAME = Path("/etc/hostname")  # the name for the next boot, hostname(5)

# All that runs by the state that a copied disk brings along: units, and containers in the System
# Engine.
DAEMONS = (paths.ENGINE_UNIT, paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT)
_CONTAINERS = (membership.MANAGER, membership.JOIN, consul_config.CONTAINER)

# The format of everything in paths.STATE. Raise it only when an older nodeagent would misread what
# this one writes: this step then blocks there, and says to install a newer release.
FORMAT = 1
INSTALL_NEWER = "install the release that was here, or a later one"


class NewerStateError(ValueError):
    """Somebody installed an older nodeagent than the one that has written this node's state."""


@dataclass(frozen=True)
class Record:
    """What identity.json holds: whose state is on this disk, and how that node was made."""

    cluster: str
    machine_id: str  # of /etc/machine-id
    security: str = "off"  # on | off; files without it are from when there was no choice
    role: str = ""
    address: str = ""  # the node's address in the cluster
    instance: str = ""  # the provider's name of the machine: cloud-init's instance-id
    product: str = ""  # the firmware's name of the machine: product_uuid
    hostname: str = ""
    datacenter: str = ""
    domain: str = ""
    format: str = "1"

    @classmethod
    def parse(cls, text: str) -> Record:
        """Return the record in this text of identity.json.

        Raises ValueError, TypeError or KeyError when it names no machine, and of these
        NewerStateError when a newer release wrote it.
        """
        data: dict[str, Any] = {**json_text.parse(text)}
        if int(data.get("format", 1)) > FORMAT:
            raise NewerStateError(
                f"a newer nodeagent has written {paths.STATE} (format {data['format']}, and "
                f"{__version__} reads {FORMAT})"
            )
        values = {}
        for name in cls.__dataclass_fields__:
            if name in data:
                values[name] = str(data[name])
        return cls(**values)  # a TypeError where a field without a default is missing

    def dump(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    def is_of(self, other: Record, *, in_container: bool, is_original_alive: bool) -> bool:
        """Whether both records are of one machine.

        The provider's name decides where both have one. The machine-id alone proves little: it is
        copied with the disk, and somebody may make a new one. Nor does the firmware's name: several
        machines on one host can share it.

        `in_container` and `is_original_alive` say how much the other signs prove if the provider's
        name is another one.
        """
        if self.instance and self.instance == other.instance:
            return True
        if self.instance and other.instance:
            has_own_name = not in_container and not is_original_alive
            return self._is_renamed(other, in_container=in_container, has_own_name=has_own_name)
        if self.machine_id != other.machine_id:
            return False
        if not self.product or not other.product:
            return True
        return self.product == other.product

    def _is_renamed(self, other: Record, *, in_container: bool, has_own_name: bool) -> bool:
        """Whether the provider has given one machine a new name.

        Proxmox and LXD do that when its user-data or host name is edited, and Proxmox also when its
        address is. The machine-id, the firmware's name and the address must then be the same; with
        `has_own_name`, the host name may do in place of the address. In a container root may not be
        able to read the firmware's name, which is the host's anyway.
        """
        if not self.machine_id or self.machine_id != other.machine_id:
            return False
        if self.product != other.product:
            return False
        if not self.product and not in_container:
            return False
        if self.address and self.address == other.address:
            return True
        if not has_own_name or not self.hostname:
            return False
        return self.hostname == other.hostname


@dataclass(frozen=True)
class IdentityState:
    """This machine, and what identity.json says of the one whose state is here."""

    machine_id: str
    hostname: str
    address: str  # "": it has none that the spec allows, for the reason in address_problem
    address_problem: str
    recorded: str | None  # the text of identity.json; None: there is none yet
    instance: str = ""  # as in Record, but "" for ids that name no machine
    product: str = ""
    running: tuple[str, ...] = ()  # those of DAEMONS that run, start or stop
    containers: tuple[str, ...] = ()  # ours in the System Engine that are not to run as things are
    namesake: str = ""  # the address at which the machine lives that this disk was copied from
    is_formed: bool = False  # it has been in its cluster
    keeps_name: bool = False  # in its record: a renamed worker first gives up its old name
    in_container: bool = False  # and shares its firmware with others
    original: str = ""  # where a machine still answers that may be the one this was restored from
    disks: DisksState = field(default_factory=DisksState)

    def wanted(self, spec: NodeSpec) -> Record:
        """Return the record that this machine is to have under this spec."""
        return Record(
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
            format=str(FORMAT),
        )

    def copied_from(self, spec: NodeSpec) -> Record | None:
        """Return what is recorded if that is another machine, None if it is this one.

        Raises ValueError, TypeError or KeyError when the record cannot be read.
        """
        if self.recorded is None:
            return None
        recorded = Record.parse(self.recorded)
        this_machine = self.wanted(spec)
        is_original_alive = self.original != ""
        if recorded.is_of(
            this_machine, in_container=self.in_container, is_original_alive=is_original_alive
        ):
            return None
        return recorded

    @property
    def has_machine_id(self) -> bool:
        """False on an image's first boot, until systemd has made one."""
        return is_machine_id(self.machine_id)


def is_machine_id(text: str) -> bool:
    """Whether /etc/machine-id has an id; for these two texts systemd makes one, machine-id(5)."""
    return text not in ("", "uninitialized")


def observe(spec: NodeSpec, host: Host) -> IdentityState:
    """Look at the machine and, where its disk may be a copy, for what else that would disturb."""
    state = replace(look(spec, host), disks=data_disks.observe(host))
    unwanted: tuple[str, ...] = ()
    if data_disks.find_trouble(state.disks):
        unwanted = (membership.JOIN,)  # it offers an Engine without its data to a classic Swarm
    if state.recorded is None:
        state = replace(state, namesake=_living_namesake(state, host))
    elif is_copied(spec, state):
        unwanted = _CONTAINERS
    if not unwanted or host.system_engine.info() is None:  # without it no container runs
        return state
    containers = tuple(name for name in unwanted if host.system_engine.container(name))
    return replace(state, containers=containers)


def look(spec: NodeSpec, host: Host) -> IdentityState:
    """Return what can be seen while no daemon runs yet, as at boot."""
    try:
        address = address_of(spec, host)
        address_problem = ""
    except NoAddress as error:
        address = ""
        address_problem = error.cause

    def read(path: Path) -> str:
        return (host.files.read(path) or "").strip()

    def is_running(unit: str) -> bool:
        return host.systemd.unit(unit).active not in ("inactive", "failed", "")

    instance = read(paths.INSTANCE_ID)
    if instance in NO_INSTANCE:
        instance = ""
    keeps_name = False
    if spec.role == "worker":
        keeps_name = read(paths.SWARM_MODE) == "native"
    state = IdentityState(
        machine_id=read(paths.MACHINE_ID),
        hostname=host.network.hostname(),
        address=address,
        address_problem=address_problem,
        recorded=host.files.read(paths.IDENTITY),
        instance=instance,
        product=_product(host),
        in_container=host.files.exists(paths.IN_CONTAINER),
        running=tuple(unit for unit in DAEMONS if is_running(unit)),
        is_formed=host.files.exists(paths.SWARM_MODE),
        keeps_name=keeps_name,
    )
    return replace(state, original=_living_original(state, host))


def _product(host: Host) -> str:
    """Return the firmware's name of the machine; "" where there is none that root can read.

    In an unprivileged container the file belongs to the root of the machine outside.
    """
    with contextlib.suppress(HostError):
        return (host.files.read(paths.PRODUCT_UUID) or "").strip()
    return ""


def _living_original(state: IdentityState, host: Host) -> str:
    """Return the recorded address if another machine has it now; "" if not.

    Only asked after the provider's name of the machine has changed. A machine restored from a
    backup beside its original has the same host name, which then proves nothing.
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
    return _if_consul_answers(recorded.address, host)


def _living_namesake(state: IdentityState, host: Host) -> str:
    """Return where the machine lives whose state was last put aside here, if it has this name."""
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
    return _if_consul_answers(former.address, host)


def _if_consul_answers(address: str, host: Host) -> str:
    if host.network.reaches(f"{address}:{paths.CONSUL_GOSSIP_PORT}"):
        return address
    return ""


def _parse_or_none(text: str | None) -> Record | None:
    """For those who can do without the record; `diff` tells the operator what is wrong with it."""
    try:
        return Record.parse(text or "")
    except (ValueError, TypeError, KeyError):
        return None


def is_copied(spec: NodeSpec, state: IdentityState) -> bool:
    """Whether this disk's state belongs to another machine, as far as its record can be read."""
    try:
        return state.has_machine_id and state.copied_from(spec) is not None
    except (ValueError, TypeError, KeyError):
        return False


def diff(spec: NodeSpec, state: IdentityState) -> Plan:
    """Record whose state this is; block where the spec or the machine contradicts the record."""
    if not re.fullmatch(NODE_NAME, state.hostname):
        return block(
            f"the host name {state.hostname!r} cannot name a node: letters, digits and dashes can",
            fix="hostnamectl set-hostname NAME",
        )
    if not state.has_machine_id:
        return block(f"{paths.MACHINE_ID} is empty", fix="systemd-machine-id-setup, then reboot")
    disk_trouble = data_disks.find_trouble(state.disks)
    try:
        copied_from = state.copied_from(spec)
        recorded = None
        if state.recorded is not None:
            recorded = Record.parse(state.recorded)
    except NewerStateError as error:
        return block(str(error), fix=INSTALL_NEWER)
    except (ValueError, TypeError, KeyError):
        return block(
            f"{paths.IDENTITY} does not name the machine that it belongs to",
            fix=f"if this machine has always been in cluster {spec.cluster}: rm {paths.IDENTITY}",
        )
    if copied_from is not None and (state.running or not disk_trouble):
        return _give_up_copied_state(state)
    if disk_trouble:
        removals = [RemoveContainer(name) for name in state.containers]
        return change(*removals) if removals else disk_trouble
    disk_plan = data_disks.use_late_disks(state.disks) or data_disks.keep_record(state.disks)
    return disk_plan or _no_place(state) or _keep_record(spec, state, recorded)


def _give_up_copied_state(state: IdentityState) -> Plan:
    """Stop what runs by another machine's state, and have that put aside as at boot."""
    units_to_stop: tuple[str, ...] = ()
    if state.running:
        # The socket first: it would start the Engine again.
        units_to_stop = (paths.ENGINE_SOCKET_UNIT, *state.running)
    return change(
        *(RemoveContainer(name) for name in state.containers),
        *(StopUnit(name, "its state is another machine's") for name in units_to_stop),
        # This unit may write to the Engine's files, which the agent's own unit may not.
        RestartUnit(paths.IDENTITY_UNIT, "this disk was copied from another machine"),
    )


def _no_place(state: IdentityState) -> Plan | None:
    """Return why this machine cannot be in the cluster under its address or its name, if so."""
    if state.address_problem:
        return block(state.address_problem, fix=f"edit address in {paths.SPEC}")
    if state.namesake:
        # In Consul it would take the name's services and checks for its own, and end them.
        return block(
            f"this disk was copied from {state.hostname}, which runs at {state.namesake}, and "
            "this machine has its name",
            fix="hostnamectl set-hostname NAME, on this one",
        )
    return None


def _keep_record(spec: NodeSpec, state: IdentityState, recorded: Record | None) -> Plan:
    """Write or update this node's record; block for what a running node cannot change."""
    record = state.wanted(spec)
    if (spec.consul.port_offset or 0) != paths.CONSUL_OFFSET:
        offset = paths.CONSUL_OFFSET or "no value"
        return block(
            f"this node was installed with {offset} for consul.port_offset",
            fix=f"put that back in {paths.SPEC}" if state.is_formed else "nodeagent install",
        )
    if recorded is None:
        return _write(record)

    fixed_keys = ["cluster"]
    if state.is_formed:
        # Consul would restart with the new ones, and no member would know this node any more.
        fixed_keys += ["datacenter", "domain"]
    for key in fixed_keys:
        recorded_value = getattr(recorded, key)
        spec_value = getattr(spec, key)
        if recorded_value not in ("", spec_value):
            return block(
                f"this node is in {key} {recorded_value}, and the spec says {spec_value}",
                fix=f"put {key}: {recorded_value} back into {paths.SPEC}",
            )
    if recorded.security != record.security:
        return block(
            f"security was {recorded.security} when this node was created, and the spec says "
            f"{record.security}: a running cluster cannot be switched",
            fix=f"put it back in {paths.SPEC}, or create a new cluster",
        )

    # A new role or name is recorded by the step `role` (operations/leave/leave_cluster.py), which first takes the
    # node out of the old one.
    record = replace(record, role=recorded.role or spec.role)
    if state.keeps_name and recorded.hostname:
        record = replace(record, hostname=recorded.hostname)
    if recorded != record:
        return _write(record)
    return done(f"{state.hostname} at {state.address}")


def _write(record: Record) -> Plan:
    return change(WriteFile(paths.IDENTITY, record.dump(), 0o600))


def former_name(spec: NodeSpec, host: Host) -> str:
    """Return the name under which this worker is in its cluster, if it was renamed since; else "".

    Only a name that the next boot will have, too, counts as the new one: until DHCP or cloud-init
    has spoken, a machine may have another for a moment. In a classic Swarm the Engine's certificate
    has the name, and this is always "".
    """
    recorded = _parse_or_none(host.files.read(paths.IDENTITY))
    if recorded is None or recorded.role != "worker":
        return ""
    hostname = host.network.hostname()
    if recorded.hostname in ("", hostname):
        return ""
    if not re.fullmatch(NODE_NAME, hostname):
        return ""
    next_hostname = (host.files.read(HOSTNAME) or "").strip()
    if short_name(next_hostname) != hostname:
        return ""
    state = look(spec, host)
    if not state.has_machine_id or not state.keeps_name:
        return ""
    if state.copied_from(spec) is not None:
        return ""
    return recorded.hostname


def recorded_address(files: Files) -> str:
    """Return this node's address in its cluster; "" where no readable record has one."""
    try:
        return Record.parse(files.read(paths.IDENTITY) or "{}").address
    except (HostError, ValueError, TypeError, KeyError):
        return ""


def recorded_role(text: str | None) -> Role | Literal[""]:
    """Return the role in which a node is in its cluster, by the text of its identity.json.

    "" stands for none, for a text that cannot be read, and for a role that there is not.
    """
    try:
        recorded = json_text.parse(text or "{}").get("role", "")
    except (ValueError, AttributeError):
        return ""  # `diff` tells the operator what is wrong with it
    roles: tuple[Role, ...] = get_args(Role)
    for role in roles:
        if role == recorded:
            return role
    return ""


STEP = Step("identity", requires=(), observe=observe, diff=diff)
