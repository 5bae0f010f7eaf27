"""Rotate the keys of a running cluster: spread the new one, use it, then drop the old one.

For the keys that derive from the cluster's secrets (gossip, tokens, CA), each of these phases is
one compare-and-set of the servers' secrets in Consul. The nodes' agents take up what they see there
and write down its serial; the next phase begins when every node has. So the command may be killed
at any instant: the cluster works with both keys, and the same command goes on from the phase in
Consul.

The Swarm's join tokens are the Swarm's own, and are replaced at once. `forget` takes one node's
tokens from it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.cluster_changes import PublishSwarm
from nodeagent.errors import HostError, Secret, UsageError
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Entry, KeyringAction, Op
from nodeagent.machine.protocols import Host
from nodeagent.spec import secrets
from nodeagent.spec.secrets import Purpose, SeedsByPurpose, ServerSecrets
from nodeagent.spec.spec import Spec
from nodeagent.steps.consul import acl
from nodeagent.steps.records import kv_keys, swarm_record
from nodeagent.steps.swarm import members_state

POLL_S = 0.2  # between two looks at what the nodes have written down; each is a few reads
LONG_S = 10.0  # after which the line about a wait also says what can be done
PUBLISH_TRIES = 5  # against another server's agent that writes the same record
WAYS_OUT = (
    "; nodeagent status --cluster shows who is paused; for nodes that are gone, add --without NODE"
)


@dataclass(frozen=True)
class Rotation:
    """One run of the command, on a server.

    `say` gets a line for each step, and `without` names nodes that are not waited for.
    """

    spec: Spec
    host: Host
    say: Callable[[str], None]
    without: Collection[str] = ()

    def rotate(self, purpose: Purpose) -> None:
        """Replace the key of this purpose on every node, so that the old one is worthless.

        Goes on with a rotation that was interrupted. Raises UsageError while a key of another
        purpose is being rotated, and HostError when somebody else rotates keys at the same time.
        """
        current = self._current()
        if current.rotating not in ("", purpose):
            raise UsageError(
                f"the rotation of {current.rotating} is not finished yet: nodeagent secrets rotate "
                f"{current.rotating}"
            )
        if not current.rotating:
            current = self._write(current, self._with_new_key(current, purpose))
        if current.phase == "spread":
            self._wait_applied(current, f"every node to know the new {purpose} key")
            # Only now: a node that is away when a gossip key is installed does not get it later.
            self._change_keyring("install", current, -1)
            current = self._write(current, _switched(current))
        self._change_keyring("use", current, 0)
        self._wait_applied(current, f"every node to use the new {purpose} key")
        self._change_keyring("remove", current, 1)
        current = self._write(current, _finished(current))
        # A node that is away now has the new key, and forgets the old one when it is back.
        self._wait_applied(current, f"every node to forget the old {purpose} key", of_all=False)

    def rotate_swarm(self) -> None:
        """Have the Swarm make new join tokens, and publish them: the old ones open nothing now."""
        consul = self.host.consul
        engine = self.host.engine
        keys = swarm_record.Keys.of(self.spec)
        # What can fail comes first: until the new tokens are published, nobody can join.
        state = consul.get(keys.state).get(keys.state)
        if state is None:
            raise HostError("publish", "the join tokens", "this cluster has no Swarm yet")
        engine.swarm_rotate_tokens()
        self.say("the Swarm has new join tokens")
        for _ in range(PUBLISH_TRIES):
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

    def forget(self, node: str) -> None:
        """Take a node's tokens from it, so that a machine of this name can ask for others.

        Raises UsageError where no machine of this name has any.
        """
        consul = self.host.consul
        entries = consul.get(self.spec.key_prefix)
        tokens = consul.tokens()
        policies = consul.policies()
        changes = acl.forgotten(self.spec, node, entries, tokens, policies)
        if not changes:
            raise UsageError(f"no machine named {node} has a token")
        for change in changes:
            self.say(str(change))
            change.apply(self.host)

    def _current(self) -> ServerSecrets:
        """The servers' secrets: this node's, or Consul's when they are newer."""
        role = self.spec.role
        pki = self.host.pki
        current = secrets.load(paths.SECRETS, role, self.host.files, pki)
        entry = self._published()
        if entry is not None:
            place = f"Consul's {self._key}"
            published = secrets.parse(entry.value, place, role, pki)
            if published.serial > current.serial:
                current = published
        assert isinstance(current, ServerSecrets)
        return current

    @property
    def _key(self) -> str:
        """Where the servers' secrets stand in Consul, once anything was rotated."""
        keys = kv_keys.Keys(self.spec.key_prefix)
        return keys.state

    def _published(self) -> Entry | None:
        """Consul's entry of the servers' secrets."""
        entries = self.host.consul.get(self._key)
        return entries.get(self._key)

    def _with_new_key(self, current: ServerSecrets, purpose: Purpose) -> ServerSecrets:
        """The same with a second key for this purpose, which nobody uses yet."""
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

    def _write(self, old: ServerSecrets, new: ServerSecrets) -> ServerSecrets:
        """Put new secrets into Consul, if `old` are still the latest; return them with a serial."""
        new = replace(new, serial=old.serial + 1)
        text = secrets.dump(new).reveal()
        entry = self._published() or ABSENT
        op = Op("cas", self._key, text, index=entry.index)
        # Else others' keys, which came after this command had looked, would be lost.
        is_latest = self._current().serial <= old.serial
        if not (is_latest and self.host.consul.transact(op)):
            raise HostError("write", self._key, "somebody else is rotating keys now")
        return new

    def _change_keyring(self, action: KeyringAction, current: ServerSecrets, position: int) -> None:
        """Do it with the gossip key at this position, on all Consul agents that are there.

        Consul takes gossip keys by such calls alone: it prefers its keyring to its configuration.
        """
        if current.rotating != "gossip":
            return
        seeds = current.seeds("gossip")
        key = secrets.gossip_key(self.host.pki, seeds[position])
        self.host.consul.change_keyring(action, key)

    def _wait_applied(self, current: ServerSecrets, goal: str, *, of_all: bool = True) -> None:
        """Return when every node uses these secrets; without `of_all`, every one that is there."""
        last_line = ""
        clock = self.host.clock
        began_s = clock.monotonic()
        while True:
            late_nodes = self._late_nodes(current.serial, of_all=of_all)
            if not late_nodes:
                self.say(f"done: {goal}")
                return
            line = f"waiting for {goal}: {', '.join(late_nodes)}"
            waited_s = clock.monotonic() - began_s
            if of_all and waited_s > LONG_S:
                line += WAYS_OUT
            if line != last_line:
                self.say(line)
                last_line = line
            clock.wait(POLL_S)

    def _late_nodes(self, serial: int, *, of_all: bool) -> list[str]:
        """The nodes that do not use the secrets with this serial yet, as the line names them."""
        consul = self.host.consul
        keys = kv_keys.Keys(self.spec.key_prefix)
        entries = consul.get(self.spec.key_prefix)
        registrations = consul.registrations(NODE_SERVICE)
        registered = members_state.names(self.spec, registrations, entries)
        is_alive = {member.name: member.alive for member in consul.members()}
        nodes = {*registered, *is_alive}
        nodes.difference_update(self.without)
        late_nodes = []
        for node in sorted(nodes):
            applied = entries.get(keys.applied(node), ABSENT)
            if not is_alive.get(node):
                if of_all:
                    late_nodes.append(f"{node} (which is away)")
            elif applied.value != str(serial):
                late_nodes.append(node)
        return late_nodes


def _with_seeds(current: ServerSecrets, purpose: str, *seeds: Secret) -> SeedsByPurpose:
    """All purposes' seeds, with these for the one that is being rotated; the first is in use."""
    return {**current.rotated, purpose: seeds}


def _switched(current: ServerSecrets) -> ServerSecrets:
    """The same with the new key in use and the old one accepted."""
    old_seed, new_seed = current.rotated[current.rotating]
    return replace(
        current,
        rotated=_with_seeds(current, current.rotating, new_seed, old_seed),
        authorities=current.authorities[::-1],  # two while the CA is rotated, else one
        phase="switched",
    )


def _finished(current: ServerSecrets) -> ServerSecrets:
    """The same with the new key alone."""
    new_seed = current.rotated[current.rotating][0]
    return replace(
        current,
        rotated=_with_seeds(current, current.rotating, new_seed),
        authorities=current.authorities[:1],
        rotating="",
        phase="",
    )
