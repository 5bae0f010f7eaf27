"""What the consul step knows of this node's Consul before it decides.

A module of its own, so that consul_config.py can read the state and consul.py can use both.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from nodeagent.machine.model import ConsulSelf, ContainerState, Member, Unit
from nodeagent.machine.protocols import Files
from nodeagent.steps.consul.metadata_access import MetadataState

# Below it Consul, which runs on, soon keeps nothing of what the cluster decides, and says so only
# in its log. So much a server since 1.20 takes for each piece of its log (hashicorp/raft-wal,
# DefaultSegmentSize).
LEAST_FREE_BYTES = 1 << 26


@dataclass(frozen=True)
class ConsulState:
    """Consul's files, what runs it, and what it says of itself."""

    address: str  # this node's cluster address
    hostname: str
    agent: ConsulSelf | None  # None while it does not answer
    config: str | None = field(repr=False)  # the configuration that is there
    unit: Unit  # of the System Engine, or of Consul itself where systemd runs it
    archive_is_here: bool  # the file with its image or its program
    journal: tuple[str, ...] = ()  # of a unit that has failed
    engine_answers: bool = False  # the System Engine
    has_image: bool = False
    container: ContainerState | None = None
    stays: bool = True  # in the System Engine, also after the next boot
    is_leaving: bool = False  # that Engine with the next boot, or could not be made ready for it
    is_in_the_way: bool = False  # systemd runs it, though it is in that Engine until the next boot
    archive: Path | None = None  # of the image, if there is one, whether the spec names it or not
    is_archive_recorded: bool = True  # else it would stay when another image comes
    program_of: str | None = None  # under systemd: what the installed program was made from
    restart_pending: str | None = None  # under systemd: the run of the unit that is to end
    drop_in: str | None = None  # under systemd: the System Engine's
    metadata: MetadataState = MetadataState()  # under systemd: what Consul reaches
    reload_pending: bool = False  # one of its files was written since it last read them
    answers_names: bool = False  # on the machine's own address for DNS
    forwarders: tuple[str, ...] = ()  # who is asked for other names, where it answers there
    recursors: str | None = None  # the file that tells it of them
    is_formed: bool = False  # it has been in a cluster's Swarm, whose Consul leads itself
    is_classic: bool = False  # and that is a classic one
    verdict: str | None = None  # Consul's own on a new configuration; "": valid, None: not asked
    free_bytes: int = LEAST_FREE_BYTES
    hung: str = ""  # who gave no answer: Consul or the System Engine; or Consul's other keys
    hung_since: str | None = None  # the file CONSUL_HUNG, see patience.py
    now_s: float = 0.0  # by the monotonic clock
    is_long_off: bool = False  # Consul, by what it has written down itself
    members: tuple[Member, ...] = ()  # asked for where a server is to get another version


def private_text(files: Files, path: Path) -> str | None:
    """Return the text of one of Consul's files; None, too, where it is not root's alone.

    Consul cannot read it if it is another's, although it runs as root: it has no more rights in its
    container than it needs. So the file is written again, as one that is missing.
    """
    return files.read(path) if files.is_private(path) else None
