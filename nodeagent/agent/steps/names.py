"""The step `names`: a node is ready only once a name of the cluster has resolved on it.

The step `dns` compares only settings, because it comes before Consul runs. This step looks up
`consul.service.DOMAIN` through the C library, as the machine's programs do. No step requires it, so
its wait keeps the node from being ready, and delays no other step.

One success is enough until the next boot, or until `dns` sets up names differently. So an idle node
makes no lookups, and stays ready if lookups fail later: `diagnose` reports that (use.names).
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import RemoveFile, WriteFile
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class LookupState:
    """The current DNS settings, and the settings with which a name last resolved."""

    # The environment of nodeagent-dns.service. None: the node is adopted, and its DNS is as found.
    settings: str | None
    resolved_with: str | None  # the settings at the last success in this boot
    has_resolved_now: bool = False  # looked up only if the two differ


def observe(spec: NodeSpec, host: Host) -> LookupState:
    settings = host.files.read(paths.DNS_ENVIRONMENT)
    resolved_with = host.files.read(paths.NAME_RESOLVED)
    if settings is None or settings == resolved_with:
        return LookupState(settings, resolved_with)
    return LookupState(settings, resolved_with, host.resolver.resolves(_servers_name(spec)))


def diff(spec: NodeSpec, state: LookupState) -> Plan:
    name = _servers_name(spec)
    if state.settings is None:
        if state.resolved_with is not None:
            return change(RemoveFile(paths.NAME_RESOLVED))
        return done("not looked up until `nodeagent adopt --options`")
    if state.settings == state.resolved_with:
        return done(f"{name} has resolved on this machine")
    if state.has_resolved_now:
        return change(WriteFile(paths.NAME_RESOLVED, state.settings, 0o600))
    return wait(
        f"{name} to resolve for this machine's programs; if it does not, "
        "`nodeagent diagnose` says what to change"
    )


def _servers_name(spec: NodeSpec) -> str:
    """Return the name of Consul's servers, for which the step `quorum` has seen records."""
    return f"consul.service.{spec.domain}"


STEP = Step("names", requires=("dns", "quorum"), observe=observe, diff=diff)
