"""Names in Consul's domain for machines outside the cluster, if the spec names their networks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from nodeagent.errors import HostError
from nodeagent.machine.protocols import Files
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node import identity

log = logging.getLogger(__name__)


class Relay(Protocol):
    """What passes questions on to Consul's DNS."""

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        """Answer these networks there, for names in this domain; with an empty address, nobody.

        Raises HostError.
        """


@dataclass
class ExternalDns:
    """Has a node answer the networks that its spec names."""

    files: Files
    make_relay: Callable[[], Relay]  # called where somebody is to be answered: it takes memory
    relay: Relay | None = None
    _last_error: str = ""

    def follow(self, spec: NodeSpec) -> None:
        """Do as the spec says; a failure is logged once, and tried again at the next call."""
        address = identity.recorded_address(self.files) if spec.dns.clients else ""
        if self.relay is None:
            if not address:
                return
            self.relay = self.make_relay()
        error_text = ""
        try:
            self.relay.listen(address, spec.dns.clients, spec.domain)
        except HostError as error:
            error_text = str(error)
            if error_text != self._last_error:
                log.warning("machines outside the cluster get no names here: %s", error)
        self._last_error = error_text
