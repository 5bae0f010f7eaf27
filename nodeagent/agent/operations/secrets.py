"""Rotates the keys of a running cluster: distribute the new key, use it, then drop the old one.

For the keys that are derived from the cluster's secrets (gossip, tokens, CA), each of these phases
is one compare-and-set of the servers' secrets in Consul. Each node's agent applies those secrets,
and records their serial. The next phase begins when every node has done so. The command can
therefore be interrupted at any time: the cluster works with both keys, and repeating the command
resumes at the phase that is stored in Consul.

The Swarm generates its own join tokens, which are replaced in one step. For WireGuard, each node
replaces its own key.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Literal

from nodeagent.agent.converge.cluster_changes import PublishSwarm
from nodeagent.agent.features.encryption_coordinator import (
    ClusterTunnels,
    wait_for_nodes,
    write_record,
)
from nodeagent.agent.steps import acting_server
from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.errors import HostError, RefusedError, Secret, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Entry, KeyringAction, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records import kv_keys, swarm_records
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import Purpose, SeedsByPurpose, ServerSecrets
from nodeagent.spec.spec import Spec

POLL_S = 0.2  # between two checks of the nodes' serials; each takes a few reads
HINT_AFTER_S = 10.0  # after this, the waiting message also says what can be done
MAX_PUBLISH_ATTEMPTS = 5  # another server's agent may write the same record
WAITING_HINT = (
    "; nodeagent status --cluster shows who is paused; for nodes that are gone, add --without NODE"
)


@frozen_dataclass
class Rotation:
    """One run of `nodeagent secrets rotate`, on a server.

    `say` receives a line for each step, and `without` lists the nodes not to wait for.
    """

    spec: Spec
    host: Host
    say: Say
    without: Collection[str] = ()

    def run(self, kind: Purpose | Literal["swarm", "wireguard"]) -> None:
        """Rotate one kind of key, and print what the owner has to do next."""
        if kind == "swarm":
            self.rotate_swarm()
        elif kind == "wireguard":
            rotate_wireguard(self.spec, self.host)
            self.say("each live node has a new key for WireGuard")
        else:
            self.rotate(kind)
            self.say(
                f"{paths.SECRETS} of every server holds the new keys: copy it to where user-data "
                "is generated; older user-data does not work for new machines"
            )

    def rotate(self, purpose: Purpose) -> None:
        """Replace the key for this purpose on every node, so that the old key is no longer valid.

        Resumes an interrupted rotation. Raises UsageError while a key for another purpose is being
        rotated, and HostError if another rotation is running at the same time.
        """
        current = self._latest_secrets()
        if current.rotating not in ("", purpose):
            raise UsageError(
                f"the rotation of {current.rotating} is not finished yet:",
                f"nodeagent secrets rotate {current.rotating}",
            )
        if not current.rotating:
            current = self._publish(current, self._with_new_key(current, purpose))
        if current.phase == "spread":
            self._wait_applied(current, f"every node to know the new {purpose} key")
            # Not earlier: a node that is down when a gossip key is installed does not receive it
            # later.
            self._change_keyring("install", current, -1)
            current = self._publish(current, _with_new_key_in_use(current))
        self._change_keyring("use", current, 0)
        self._wait_applied(current, f"every node to use the new {purpose} key")
        self._change_keyring("remove", current, 1)
        current = self._publish(current, _without_old_key(current))
        # A node that is down by now already has the new key, and drops the old key when it returns.
        self._wait_applied(
            current, f"every node to forget the old {purpose} key", include_absent=False
        )

    def rotate_swarm(self) -> None:
        """Make the Swarm create new join tokens, which invalidates the old ones; publish them."""
        consul = self.host.consul
        engine = self.host.engine
        keys = swarm_records.SwarmKeys.from_spec(self.spec)
        # Read the record first, because that can fail: no node can join between the rotation and
        # the publication of the new tokens.
        state = consul.get(keys.state).get(keys.state)
        if state is None:
            raise HostError("publish", "the join tokens", "this cluster has no Swarm yet")
        engine.swarm_rotate_tokens()
        self.say("the Swarm has new join tokens")
        for _ in range(MAX_PUBLISH_ATTEMPTS):
            publish = PublishSwarm(
                keys.state,
                value=state.value,
                seen_index=state.index,
                worker_entry=keys.worker_entry,
                manager_token=keys.manager_token,
            )
            publish.apply(self.host)
            entries = consul.get(self.spec.key_prefix)
            published = entries.get(keys.manager_token, ABSENT)
            _, manager_token = engine.swarm_tokens()
            if published.value == manager_token:
                self.say("they are published to the cluster")
                return
            state = entries.get(keys.state, state)
        raise HostError("publish", "the join tokens", "others keep writing the record")

    def _latest_secrets(self) -> ServerSecrets:
        """Return the servers' secrets: this node's, or those in Consul if they are newer."""
        role = self.spec.role
        pki = self.host.pki
        current = cluster_secrets.load(paths.SECRETS, role, self.host.files, pki)
        entry = self._published_entry()
        if entry is not None:
            source_name = f"Consul's {self._secrets_key}"
            published = cluster_secrets.parse(entry.value, source_name, role, pki)
            if published.serial > current.serial:
                current = published
        assert isinstance(current, ServerSecrets)
        return current

    @property
    def _secrets_key(self) -> str:
        """The key in Consul that holds the servers' secrets after the first rotation."""
        keys = kv_keys.KvKeys(self.spec.key_prefix)
        return keys.server_secrets

    def _published_entry(self) -> Entry | None:
        """Return Consul's entry with the servers' secrets; None before the first rotation."""
        entries = self.host.consul.get(self._secrets_key)
        return entries.get(self._secrets_key)

    def _with_new_key(self, current: ServerSecrets, purpose: Purpose) -> ServerSecrets:
        """Return the secrets with a second key for this purpose, which nobody uses yet."""
        pki = self.host.pki
        seed_in_use = current.seeds(purpose)[0]
        new_seed = pki.seed()
        authorities = current.authorities
        if purpose == "ca":
            now = self.host.clock.now()
            new_authority = pki.authority(new_seed, now)
            authorities = (*authorities, new_authority)
        return replace(
            current,
            rotated=_with_seeds(current, purpose, seed_in_use, new_seed),
            authorities=authorities,
            rotating=purpose,
            phase="spread",
        )

    def _publish(self, old: ServerSecrets, new: ServerSecrets) -> ServerSecrets:
        """Write `new` to Consul if `old` is still current, and return it with its new serial."""
        new = replace(new, serial=old.serial + 1)
        text = cluster_secrets.dump(new).reveal()
        entry = self._published_entry() or ABSENT
        op = Op("cas", self._secrets_key, text, index=entry.index)
        # Otherwise any keys that another rotation wrote after this command's read would be lost.
        is_latest = self._latest_secrets().serial <= old.serial
        if not (is_latest and self.host.consul.transact(op)):
            raise HostError("write", self._secrets_key, "somebody else is rotating keys now")
        return new

    def _change_keyring(self, action: KeyringAction, current: ServerSecrets, position: int) -> None:
        """Apply the action to the gossip key at this position, on all reachable Consul agents.

        This is the only way to change gossip keys: Consul prefers its keyring to its configuration.
        """
        if current.rotating != "gossip":
            return
        seeds = current.seeds("gossip")
        key = cluster_secrets.gossip_key(self.host.pki, seeds[position])
        self.host.consul.change_keyring(action, key)

    def _wait_applied(
        self, current: ServerSecrets, goal: str, *, include_absent: bool = True
    ) -> None:
        """Wait until all nodes use these secrets; absent ones count only if `include_absent`."""
        last_line = ""
        for waited_s in polling.attempts(self.host.clock, interval_s=POLL_S):
            pending_nodes = self._pending_nodes(current.serial, include_absent=include_absent)
            if not pending_nodes:
                self.say(f"done: {goal}")
                return
            line = f"waiting for {goal}: {', '.join(pending_nodes)}"
            if include_absent and waited_s > HINT_AFTER_S:
                line += WAITING_HINT
            if line != last_line:
                self.say(line)
                last_line = line

    def _pending_nodes(self, serial: int, *, include_absent: bool) -> list[str]:
        """Return the nodes that have not applied this serial yet, as the message lists them."""
        consul = self.host.consul
        keys = kv_keys.KvKeys(self.spec.key_prefix)
        entries = consul.get(self.spec.key_prefix)
        registrations = consul.registrations(NODE_SERVICE)
        registered = acting_server.known_node_names(self.spec, registrations, entries)
        is_alive = {member.name: member.alive for member in consul.members()}
        nodes = {*registered, *is_alive}
        nodes.difference_update(self.without)
        pending_nodes = []
        for node in sorted(nodes):
            applied = entries.get(keys.applied_secrets(node), ABSENT)
            if not is_alive.get(node):
                if include_absent:
                    pending_nodes.append(f"{node} (which is down)")
            elif applied.value != str(serial):
                pending_nodes.append(node)
        return pending_nodes


def _with_seeds(current: ServerSecrets, purpose: str, *seeds: Secret) -> SeedsByPurpose:
    """Return all seeds, with these for the purpose that is being rotated; the first is in use."""
    return {**current.rotated, purpose: seeds}


def _with_new_key_in_use(current: ServerSecrets) -> ServerSecrets:
    """Return the secrets with the new key in use, and the old one still accepted."""
    old_seed, new_seed = current.rotated[current.rotating]
    return replace(
        current,
        rotated=_with_seeds(current, current.rotating, new_seed, old_seed),
        authorities=current.authorities[::-1],  # two while the CA is rotated, else one
        phase="switched",
    )


def _without_old_key(current: ServerSecrets) -> ServerSecrets:
    """Return the secrets with only the new key."""
    new_seed = current.rotated[current.rotating][0]
    return replace(
        current,
        rotated=_with_seeds(current, current.rotating, new_seed),
        authorities=current.authorities[:1],
        rotating="",
        phase="",
    )


def rotate_wireguard(spec: Spec, host: Host) -> None:
    """Make each node replace its key. A node that is down does so when it returns."""
    cluster = ClusterTunnels.read(spec, host)
    record = cluster.record
    if record is None:
        raise RefusedError("the cluster has no WireGuard keys: network.encryption is off")
    generation = record.generation + 1

    def obstacle(cluster: ClusterTunnels) -> tuple[str, str]:
        record = cluster.record
        if record is not None and record.generation < generation:
            write_record(cluster, replace(record, generation=generation), "").apply(host)
        for node in sorted(cluster.alive):
            report = cluster.report(node)
            peer = record.peers.get(node) if record else None
            if report.generation < generation or not peer or peer.public_key != report.public_key:
                return f"{node} has no new key", ""
        return "", ""

    wait_for_nodes(spec, host, obstacle, "the rotation has not ended")
