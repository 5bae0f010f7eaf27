"""The record that a node keeps of its adoption (`nodeagent adopt`)."""

from __future__ import annotations

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Files


@frozen_dataclass
class Adoption:
    """The content of paths.ADOPTED."""

    node_id: str  # in the Swarm
    address: str  # its cluster address at the time of the adoption
    is_as_found: bool = True

    def dump(self) -> str:
        return json_records.dump(self) + "\n"

    @classmethod
    def read(cls, files: Files) -> Adoption | None:
        """Return None on a node that was not adopted. A damaged file counts as *as found*."""
        text = files.read(paths.ADOPTED)
        if text is None:
            return None
        return json_records.parse(cls, text) or cls("", "")

    @classmethod
    def is_adopted_engine(cls, files: Files, engine: EngineInfo | None) -> bool:
        """Whether this Engine is still the member of the Swarm that was adopted."""
        adoption = cls.read(files)
        if adoption is None or engine is None:
            return False
        return adoption.node_id == engine.swarm.node_id
