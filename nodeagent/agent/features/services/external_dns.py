"""Serves Consul's DNS domain to machines outside the cluster (`dns.clients` in the spec)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.steps import identity
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Files
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)


class DnsForwarder(Protocol):
    """Forwards DNS queries to Consul."""

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        """Answer queries from these networks for names in this domain, at this address.

        An empty address stops listening. Raises HostError.
        """


@dataclass
class ExternalDns:
    """Runs a DNS relay for the networks in `dns.clients` of the spec."""

    files: Files
    make_relay: Callable[[], DnsForwarder]  # called only if a relay is needed, to save memory
    relay: DnsForwarder | None = None
    _last_error: str = ""

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Configure the relay from the spec. A failure is logged once, and retried each round."""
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
                log.warning("DNS is not served to machines outside the cluster: %s", error)
        self._last_error = error_text
