"""The result of a node's self-test. The job writes it; the agent and `bootstrap` read it."""

from __future__ import annotations

from nodeagent.core import json_records
from nodeagent.core.advice import advise, render
from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.wrap_text import wrap_paragraph

FAILED = "its containers do not work"


@frozen_dataclass
class Conditions:
    """What a self-test depends on."""

    node: str = ""  # the host name
    engine: str = ""  # its version
    kernel: str = ""  # its release
    has_peers: bool = False  # there is another node to reach


@frozen_dataclass
class SelfTest:
    """The last self-test. It has passed unless there is a cause."""

    conditions: Conditions = Conditions()
    cause: str = ""  # from `diagnose`, like the evidence and the fix
    evidence: tuple[str, ...] = ()
    fix: tuple[str, ...] = ()
    public_cause: str = ""  # the part of the cause that other nodes may read

    @classmethod
    def parse(cls, text: str | None) -> SelfTest | None:
        return json_records.parse(cls, text)

    def has_passed_under(self, present: Conditions) -> bool:
        """Whether the test has passed, and nothing has changed since that calls for another."""
        tested = self.conditions
        if self.cause or (present.has_peers and not tested.has_peers):
            return False
        is_same_engine = (tested.engine, tested.kernel) == (present.engine, present.kernel)
        return is_same_engine and tested.node == present.node

    def details(self, columns: int, fix_columns: int) -> list[str]:
        """Return the evidence and the fix of a failure, as indented lines."""
        lines = []
        for seen in self.evidence:
            lines += [f"  {line}" for line in wrap_paragraph(one_line(seen), columns - 2)]
        if self.fix:
            lines.append("  To fix it, run as root on that machine:")
            lines += render(advise("", *self.fix).map(one_line), fix_columns, "  ")
        return lines
