"""The step `port`: gives the Docker Engine a port with mutual TLS in a classic Swarm.

A classic Swarm's managers control the Engines over TCP. systemd listens for dockerd (socket
activation), and daemon.json makes dockerd use TLS there. Both take effect only when the Engine
starts, so each change ends in a restart, which the step `restart` performs one node at a time. In a
native Swarm this step removes the port again.

The certificates are issued by a CA for Engines' ports, which derives from the cluster's. A server
issues its own. A worker has one signed by a server (signing.py), and that certificate gives it no
access to other Engines.

The port must never be open without TLS. So the socket unit is written last and removed first, and
DROP_IN stops it before each start of an Engine whose daemon.json does not enable TLS.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    EnableUnit,
    RemoveFile,
    RestartUnit,
    WriteFile,
    WriteSecret,
)
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.engine_state import PendingAction, awaits_restart, mark_restart_pending
from nodeagent.agent.steps.secrets import (
    IssueCertificate,
    LoadedSecrets,
    read_node_secrets,
    reason_to_renew,
)
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.model import Unit
from nodeagent.machine.pki.certificate import ENGINE_CERTIFICATE_LIFETIME_S, Certificate
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import restarts_engine_in_words
from nodeagent.spec import daemon_json
from nodeagent.spec.address import node_address
from nodeagent.spec.cluster_secrets import (
    EngineAuthority,
    ServerSecrets,
    engine_authorities,
    engine_authority_name,
    engine_secret,
    engine_token,
    own_token,
    pem_blocks,
)
from nodeagent.spec.spec import NodeSpec

# dockerd 20.10 uses TLS if daemon.json enables it, whatever DOCKER_TLS_VERIFY is, and otherwise
# serves every socket that it is given without TLS (tested with 20.10.5). So at each start,
# including the one after a rollback to older options, the socket is closed first unless the file
# enables TLS.
DROP_IN = f"""\
# Put here by nodeagent, which overwrites it: this Engine has a port in a classic Swarm.
[Service]
Sockets={paths.ENGINE_PORT_UNIT}
# The token for Consul.
EnvironmentFile={paths.ENGINE_ENVIRONMENT}
# No port without TLS.
ExecStartPre=+/bin/sh -c 'grep -qs "tlsverify.: *true" {paths.DAEMON_JSON} || \
    ! systemctl --quiet is-active {paths.ENGINE_PORT_UNIT} || \
    systemctl stop {paths.ENGINE_PORT_UNIT}'
ExecStartPre=-+{paths.LAUNCHER} before-engine
"""

SOCKET_TEMPLATE = f"""\
# Put here by nodeagent, which overwrites it.
[Unit]
Description=nodeagent: the Docker Engine's port, with mutual TLS
# Without it nothing sees to it that the Engine speaks TLS.
ConditionPathExists={paths.ENGINE_DROP_IN}
# It starts whenever the Engine does, however often that is.
StartLimitIntervalSec=0

[Socket]
ListenStream={{address}}:{port_numbers.ENGINE_PORT}
Service={paths.ENGINE_UNIT}
# At boot the network may come up later.
FreeBind=yes

[Install]
WantedBy=sockets.target
"""

_UNIT_FILES = (paths.ENGINE_PORT_SOCKET, paths.ENGINE_DROP_IN)  # in the order of their removal
_FILES = (
    *_UNIT_FILES,
    paths.ENGINE_ENVIRONMENT,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.ENGINE_AUTHORITIES,
    paths.ENGINE_CERTIFICATE,
)

# The contents of paths.ENGINE_PORT_PENDING. Unlike a `PendingReload` it has two stages: the
# port's files have changed, and then systemd has loaded them, but the Engine's restart is not
# scheduled yet.
_FILES_CHANGED = "files\n"
_UNITS_LOADED = "units\n"


@frozen_dataclass
class SignedCertificate:
    """A certificate whose private key is present, with a list of CAs that includes its issuer."""

    certificate: Certificate
    authorities: tuple[Certificate, ...]


@frozen_dataclass
class PortIdentity:
    """What the certificate of this node's port must contain, and the time to check it against."""

    hostname: str
    addresses: tuple[str, ...]  # the first is the node's cluster address
    authorities: tuple[str, ...]  # the names of the CAs that Engines accept; the first one signs
    now: float  # in s since 1970


@frozen_dataclass
class ClassicPortState:
    """The part of the state that is observed only in a classic Swarm."""

    identity: PortIdentity
    environment: Secret  # the desired text of ENGINE_ENVIRONMENT: the Engine's Consul token
    certificate: SignedCertificate | None  # the one that the Engine's port presents
    signed_by_servers: SignedCertificate | None = None  # on a worker: the latest one
    authorities: tuple[EngineAuthority, ...] = field(default=(), repr=False)  # on a server
    is_admitted: bool = True  # Consul knows this node's own token

    @property
    def address(self) -> str:
        return self.identity.addresses[0]


@frozen_dataclass
class EnginePortState:
    """The port's files and units, and the Engine's."""

    files: Mapping[Path, str | None] = field(repr=False)
    engine: Unit
    socket: Unit
    port_marker: str | None  # _FILES_CHANGED or _UNITS_LOADED; None if nothing is pending
    restart: PendingAction | None  # the Engine's pending restart or reload
    now_s: float  # by the monotonic clock
    daemon_json: str | None = None
    classic: ClassicPortState | None = None  # None in a native Swarm


def observe(spec: NodeSpec, host: Host) -> EnginePortState:
    """Read the port's files and units, and in a classic Swarm this node's secrets."""
    state = EnginePortState(
        files={path: host.files.read(path) for path in _FILES},
        engine=host.systemd.unit(paths.ENGINE_UNIT),
        socket=host.systemd.unit(paths.ENGINE_PORT_UNIT),
        port_marker=host.files.read(paths.ENGINE_PORT_PENDING),
        restart=PendingAction.parse(host.files.read(paths.ENGINE_RESTART_PENDING)),
        now_s=host.clock.monotonic(),
        daemon_json=host.files.read(paths.DAEMON_JSON),
    )
    if not swarm_mode.decide(spec, host).is_classic:
        return state
    return replace(state, classic=_observe_classic(spec, host, state.files))


def _observe_classic(
    spec: NodeSpec, host: Host, files: Mapping[Path, str | None]
) -> ClassicPortState:
    """Read the certificates, and verify them against the CAs that this role trusts.

    A server derives the CAs itself. A worker gets them with each certificate that is signed for it.
    """
    loaded, own_tokens = read_node_secrets(spec, host)
    identity = port_identity(spec, host, loaded)
    token = engine_token(engine_secret(own_tokens), identity.hostname)
    environment = Secret(f"{CONSUL_TOKEN_VARIABLE}={token.reveal()}\n")
    pem = files[paths.ENGINE_CERTIFICATE]
    if isinstance(loaded.secrets, ServerSecrets):
        authorities = engine_authorities(loaded.secrets, host.pki)
        return ClassicPortState(
            identity,
            environment,
            certificate=parse_signed_certificate(host, pem, _authorities_pem(authorities)),
            authorities=authorities,
        )
    signed = files[paths.ENGINE_SIGNED]
    return ClassicPortState(
        identity,
        environment,
        certificate=parse_signed_certificate(host, pem, files[paths.ENGINE_AUTHORITIES] or ""),
        signed_by_servers=parse_signed_certificate(host, signed, _extract_authorities(signed)),
        is_admitted=own_token(loaded.keys, own_tokens, identity.hostname) is not None,
    )


def read_engine_token(host: Host) -> Secret | None:
    """Return the Consul token of this node's Engine and Swarm containers; None until it exists."""
    environment = host.files.read(paths.ENGINE_ENVIRONMENT) or ""
    for line in environment.splitlines():
        name, _, value = line.partition("=")
        if name == CONSUL_TOKEN_VARIABLE:
            return Secret(value)
    return None


def diff(spec: NodeSpec, state: EnginePortState) -> Plan:
    """Open the port in a classic Swarm, and close it in any other.

    The files come first, then a daemon-reload, and then a restart of the Engine is marked as
    pending, which the step `restart` performs under the maintenance lock. Blocks if the
    Engine's unit would leave the port without TLS, or does not use socket activation.
    """
    if state.classic is None:
        return _close_port(state) or done(
            "not needed: only a classic Swarm reaches its Engines over TCP"
        )
    obstacle = _check_engine_unit(state)
    if obstacle is None and not spec.is_server:
        obstacle = _wait_for_certificate(state.classic)
    if obstacle is not None:
        return obstacle

    changes = _secret_file_changes(state, state.classic)
    changes += _unit_file_changes(state, state.classic)
    if changes:
        return change(*_mark_pending(), *changes)
    unfinished = _reload_and_schedule_restart(state)
    if unfinished is not None:
        return unfinished
    if state.socket.enabled != "enabled":
        return change(EnableUnit(paths.ENGINE_PORT_UNIT))
    if _runs_without_port(state):
        return block(
            f"the Engine runs without its port: {paths.ENGINE_PORT_UNIT} is {state.socket.active}",
            fix=restarts_engine_in_words(
                f"ss -ltnp 'sport = :{port_numbers.ENGINE_PORT}'; once that is free: "
                "systemctl restart docker.service"
            ),
            code="engine-port-closed",
        )
    return done(f"the Engine's port is {state.classic.address}:{port_numbers.ENGINE_PORT}")


def _check_engine_unit(state: EnginePortState) -> Plan | None:
    """Block if docker.service gives dockerd options that rule out a TLS port; otherwise None."""
    flags = daemon_json.parse_flags(state.engine.command)
    config_file = flags.get("config-file")
    if config_file is not None and config_file.values != (str(paths.DAEMON_JSON),):
        return block(
            f"{config_file.source_file} gives dockerd another file than {paths.DAEMON_JSON}, "
            "so that its port would have no TLS",
            fix=f"take --config-file out of {config_file.source_file}, and systemctl daemon-reload",
        )
    if not _uses_socket_activation(state):
        return block(
            "docker.service does not take its sockets from systemd (there is no -H fd://), so the "
            "Engine gets no port for a classic Swarm",
            fix="systemctl edit --full docker.service, and give dockerd -H fd:// in ExecStart",
            code="no-socket-activation",
        )
    return None


def _uses_socket_activation(state: EnginePortState) -> bool:
    """Whether dockerd uses the sockets that systemd passes to it; True if that is unknown."""
    try:
        options = daemon_json.parse(state.daemon_json)
        hosts = options.get("hosts", ())
    except ValueError:
        return True  # the step `engine` reports what is wrong with it
    flags = daemon_json.parse_flags(state.engine.command)
    if "hosts" in flags:
        hosts = flags["hosts"].values
    if not state.engine.command:
        return True
    return any(host in ("fd://", "fd://*") for host in hosts)


def _wait_for_certificate(classic: ClassicPortState) -> Plan | None:
    """Return a wait while a worker has no usable certificate; None once it has one."""
    identity = classic.identity
    if _names_this_node(classic.signed_by_servers, identity) or _names_this_node(
        classic.certificate, identity
    ):
        return None
    if not classic.is_admitted:
        return wait("this node to be admitted to Consul")
    return wait("a server to sign the certificate of its Engine's port")


def _runs_without_port(state: EnginePortState) -> bool:
    """Whether the port is closed although the Engine's last start should have opened it.

    Another program may have the port, or somebody has stopped the socket.
    """
    # If daemon.json does not enable TLS yet, the step `engine` writes it, or reports why it cannot.
    is_secured = '"tlsverify": true' in (state.daemon_json or "")
    is_open = state.socket.is_active
    if is_open or awaits_restart(state.restart):
        return False
    return state.engine.is_active and is_secured


def _secret_file_changes(state: EnginePortState, classic: ClassicPortState) -> list[Change]:
    """Return the writes of the token, the CAs and the certificate, where they are outdated."""
    changes = _write_secret_if_changed(
        state, paths.ENGINE_ENVIRONMENT, classic.environment.reveal()
    )
    identity = classic.identity
    if classic.authorities:
        changes += _write_secret_if_changed(
            state, paths.ENGINE_AUTHORITIES, _authorities_pem(classic.authorities)
        )
        reason = reason_to_reissue(classic.certificate, identity)
        if reason:
            authority = classic.authorities[0]
            changes.append(
                IssueCertificate(
                    paths.ENGINE_CERTIFICATE,
                    seed=authority.seed,
                    authority=authority.certificate,
                    names=(identity.hostname,),
                    lifetime_s=ENGINE_CERTIFICATE_LIFETIME_S,
                    reason=reason,
                    addresses=identity.addresses,
                )
            )
    elif _names_this_node(classic.signed_by_servers, identity):
        signed = state.files[paths.ENGINE_SIGNED]
        changes += _write_secret_if_changed(
            state, paths.ENGINE_AUTHORITIES, _extract_authorities(signed)
        )
        changes += _write_secret_if_changed(
            state, paths.ENGINE_CERTIFICATE, _extract_certificate_and_key(signed)
        )
    return changes


def _write_secret_if_changed(state: EnginePortState, path: Path, text: str) -> list[Change]:
    if state.files[path] == text:
        return []
    return [WriteSecret(path, Secret(text))]


def _unit_file_changes(state: EnginePortState, classic: ClassicPortState) -> list[Change]:
    """Return the writes of systemd's files. The socket is last, so it never exists without TLS."""
    changes: list[Change] = []
    if state.files[paths.ENGINE_DROP_IN] != DROP_IN:
        changes.append(WriteFile(paths.ENGINE_DROP_IN, DROP_IN, 0o644))
    socket = SOCKET_TEMPLATE.format(address=classic.address)
    if state.files[paths.ENGINE_PORT_SOCKET] != socket:
        if state.socket.exists:  # it would stay at its old address
            changes.append(DisableUnit(paths.ENGINE_PORT_UNIT))
        changes.append(WriteFile(paths.ENGINE_PORT_SOCKET, socket, 0o644))
    return changes


def _mark_pending() -> tuple[Change, Change]:
    """Return the marker writes that precede the files, so that the next round resumes after a kill.

    The restart's time is 0, because the Engine may start on its own before the files are complete.
    """
    return (
        WriteFile(paths.ENGINE_PORT_PENDING, _FILES_CHANGED, 0o600),
        mark_restart_pending(),
    )


def _reload_and_schedule_restart(state: EnginePortState) -> Plan | None:
    """Once the files are written, reload systemd, and then mark the Engine's restart as pending.

    Returns None if nothing is pending.
    """
    if state.port_marker is None:
        return None
    if state.port_marker != _UNITS_LOADED:
        return change(DaemonReload(), WriteFile(paths.ENGINE_PORT_PENDING, _UNITS_LOADED, 0o600))
    restart = PendingAction("restart", state.now_s)
    return change(
        WriteFile(paths.ENGINE_RESTART_PENDING, restart.dump(), 0o600),
        RemoveFile(paths.ENGINE_PORT_PENDING),
    )


def _close_port(state: EnginePortState) -> Plan | None:
    """Remove the port, the socket first, because it has no TLS without the rest; None when done."""
    changes = _remove_units(state)
    if changes:
        return change(*_mark_pending(), *changes)
    return _reload_and_schedule_restart(state) or _remove_secret_files(state)


def _remove_units(state: EnginePortState) -> list[Change]:
    """Remove the port's unit files. The callers take care of restarting the Engine."""
    changes: list[Change] = []
    if state.files[paths.ENGINE_PORT_SOCKET] is not None and state.socket.exists:
        changes.append(DisableUnit(paths.ENGINE_PORT_UNIT))
    for path in _UNIT_FILES:
        if state.files[path] is not None:
            changes.append(RemoveFile(path))
    return changes


def _remove_secret_files(state: EnginePortState) -> Plan | None:
    """Remove the files with secrets as soon as the Engine's configuration does not refer to them.

    At this point no unit file refers to them. daemon.json may still refer to the TLS files, until
    the step `engine` has rewritten it.
    """
    is_tls_in_use = str(paths.ENGINE_TLS) in (state.daemon_json or "")
    removals = []
    for path in _FILES:
        is_in_use = is_tls_in_use and paths.ENGINE_TLS in path.parents
        if state.files[path] is not None and not is_in_use:
            removals.append(RemoveFile(path))
    if not removals:
        return None
    return change(*removals)


def undo(_spec: NodeSpec, state: EnginePortState) -> Plan:
    """Remove the port and restart the Engine at once, because the step `restart` no longer runs."""
    changes = _remove_units(state)
    if changes:
        return change(WriteFile(paths.ENGINE_PORT_PENDING, _FILES_CHANGED, 0o600), *changes)
    if state.port_marker is not None:
        changes = [DaemonReload()]
        if state.engine.is_active:
            changes.append(RestartUnit(paths.ENGINE_UNIT, "its port was closed"))
        return change(*changes, RemoveFile(paths.ENGINE_PORT_PENDING))
    return _remove_secret_files(state) or done("the Engine has no port from nodeagent")


# -- The port's certificate


def port_identity(spec: NodeSpec, host: Host, loaded: LoadedSecrets) -> PortIdentity:
    """Return what the certificate of this node's port must contain, given these secrets."""
    addresses = [node_address(spec, host)]
    if spec.is_server:  # a worker's certificate must not name an address that servers have, too
        addresses.append("127.0.0.1")
    authorities = [engine_authority_name(authority) for authority in loaded.authorities]
    return PortIdentity(
        hostname=host.network.hostname(),
        addresses=tuple(addresses),
        authorities=tuple(authorities),
        now=host.clock.now(),
    )


def _authorities_pem(authorities: Iterable[EngineAuthority]) -> str:
    """Return the text of ENGINE_AUTHORITIES: the CAs' certificates, one after another."""
    return "".join(authority.certificate for authority in authorities)


def _extract_authorities(signed: str | None) -> str:
    """Return the CAs in the text of ENGINE_SIGNED: all certificates but the first."""
    certificates = pem_blocks(signed or "", "CERTIFICATE")
    return "".join(certificates[1:])


def _extract_certificate_and_key(signed: str | None) -> str:
    """Return the first certificate in the text of ENGINE_SIGNED, with its private key."""
    certificates = pem_blocks(signed or "", "CERTIFICATE")
    keys = pem_blocks(signed or "", "PRIVATE KEY")
    return "".join(certificates[:1] + keys)


def parse_signed_certificate(
    host: Host, pem: str | None, authorities: str
) -> SignedCertificate | None:
    """Return the first certificate in `pem`, with the CAs in `authorities`.

    Returns None if the Engine could not use it: it is missing, it or a CA is damaged, its private
    key is not in `pem`, or none of these CAs has signed it.
    """
    text = pem or ""
    try:
        certificate = host.pki.certificates(text)[0]
        known_authorities = host.pki.certificates(authorities)
    except HostError:
        return None
    authority_pems = pem_blocks(authorities, "CERTIFICATE")
    is_signed = any(host.pki.is_signed(text, authority) for authority in authority_pems)
    if not (is_signed and host.pki.is_pair(text)):
        return None
    return SignedCertificate(certificate, known_authorities)


def _names_this_node(signed: SignedCertificate | None, identity: PortIdentity) -> bool:
    """Whether the certificate has this node's name and addresses, even if it is due for renewal."""
    if signed is None:
        return False
    certificate = signed.certificate
    is_name_right = certificate.names == (identity.hostname,)
    return is_name_right and certificate.addresses == identity.addresses


def reason_to_reissue(signed: SignedCertificate | None, identity: PortIdentity) -> str:
    """Return why this node's port needs another certificate; "" when it does not."""
    if signed is None:
        return "there is none"
    if not _names_this_node(signed, identity):
        return "the current one is for another node"
    certificate = signed.certificate
    if certificate.issuer != identity.authorities[0]:
        return "the current one is from another CA"
    issuers = [ca for ca in signed.authorities if ca.subject == certificate.issuer]
    issuer = max(issuers, key=lambda ca: ca.not_after)
    return reason_to_renew(certificate, identity.now, ENGINE_CERTIFICATE_LIFETIME_S, issuer)


def has_all_authorities(signed: SignedCertificate | None, identity: PortIdentity) -> bool:
    """Whether the CAs that came with the certificate are those that Engines should accept now."""
    if signed is None:
        return False
    names = tuple(authority.subject for authority in signed.authorities)
    return names == identity.authorities


def is_up_to_date(spec: NodeSpec, host: Host, loaded: LoadedSecrets) -> bool:
    """Whether the Engine's port, if it has one, uses exactly the CAs of these secrets.

    Only then may other nodes rely on it: while the CA is rotated, an Engine that knows only one of
    the two CAs would reject managers that use the other.
    """
    if not swarm_mode.decide(spec, host).is_classic:
        return True
    identity = port_identity(spec, host, loaded)
    pem = host.files.read(paths.ENGINE_CERTIFICATE)
    authorities = host.files.read(paths.ENGINE_AUTHORITIES) or ""
    signed = parse_signed_certificate(host, pem, authorities)
    if not has_all_authorities(signed, identity) or reason_to_reissue(signed, identity):
        return False
    restart = PendingAction.parse(host.files.read(paths.ENGINE_RESTART_PENDING))
    return not awaits_restart(restart) and not host.files.exists(paths.ENGINE_PORT_PENDING)


STEP = Step("port", requires=("secrets",), observe=observe, diff=diff, undo=undo)
