"""One simulated machine: its disk, its programs, its power."""

from __future__ import annotations

import contextlib
import json
from dataclasses import replace

from nodeagent.agent.steps import consul_binary, dns
from nodeagent.agent.steps.kernel import CGROUP, SWAP_V2
from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.spec import NodeSpec
from tests.unit.simulation.certificates import PKI, server_secrets, worker_secrets
from tests.unit.simulation.classic_manager import FakeManager
from tests.unit.simulation.clock import FakeClock
from tests.unit.simulation.consul import NODE_ID, FakeConsul
from tests.unit.simulation.engine import FakeEngine, FakeProgram
from tests.unit.simulation.engine_images import FakeEngineImages
from tests.unit.simulation.files import FakeFiles, FakeImages, FakeWeb
from tests.unit.simulation.network import FakeMetadata, FakeNetwork, FakeResolver
from tests.unit.simulation.system_engine import FakeSystemEngine
from tests.unit.simulation.systemd import FakeSystemd
from tests.unit.simulation.updater import FakeUpdater

#: What systemd-resolved writes to its stub file, to which /etc/resolv.conf is a link.
RESOLVED_STUB = "# by systemd-resolved\nnameserver 127.0.0.53\noptions edns0 trust-ad\n"


class Machine:
    """A machine as its provider hands it over: Docker runs, nodeagent has done nothing yet.

    `host` is what the program gets to see of it. Everything else is for tests, to prepare a
    situation and to look at the outcome.
    """

    def __init__(self, world, spec: NodeSpec, name: str, address: str) -> None:
        self.world = world
        self.given_spec = spec
        self.name = name
        self.address = address
        self.hostname = ""  # only if it is not `name`, the node's name in the cluster
        self.is_off = False
        self.is_slow = False  # commands do not end in time
        self.is_consul_bound = True  # Consul could listen at the address in its configuration
        self.config_error = ""  # what `consul validate` says of every configuration
        self.hung_programs: set[str] = set()  # they accept connections and never answer
        self.consul_lives = 0  # how often Consul has started, whatever runs it
        self.files = FakeFiles(
            {
                paths.MACHINE_ID: f"machine-id-of-{name}\n",
                paths.INSTANCE_ID: f"instance-of-{name}\n",
                dns.STUB_RESOLV_CONF: RESOLVED_STUB,
                dns.NSSWITCH: "passwd: files\nhosts: files dns\n",
                CGROUP / "cgroup.controllers": "cpu memory pids\n",
                SWAP_V2: "max\n",
            }
        )
        self.files.link(dns.RESOLV_CONF, dns.STUB_RESOLV_CONF)
        if spec.is_secured:
            own_secrets = server_secrets() if spec.is_server else worker_secrets()
            self.files.write(paths.SECRETS, cluster_secrets.dump(own_secrets).reveal(), 0o600)
        self.clock = FakeClock()
        self.program = FakeProgram(self)
        self.systemd = FakeSystemd(self)
        self.updater = FakeUpdater(self)
        self.engine = FakeEngine(self)
        self.engine_images = FakeEngineImages()
        self.system_engine = FakeSystemEngine(self)
        self.consul = FakeConsul(self)
        self.manager = FakeManager(self)
        self.resolver = FakeResolver(self)
        self.network = FakeNetwork(self)
        self.metadata = FakeMetadata()
        self.web = FakeWeb(self.files, {})
        self.images = FakeImages(self.files, self.system_engine.registry)
        self.host = Host(
            files=self.files,
            web=self.web,
            images=self.images,
            systemd=self.systemd,
            engine=self.engine,
            engine_images=self.engine_images,
            engine_program=self.program,
            system_engine=self.system_engine,
            consul=self.consul,
            manager=self.manager,
            resolver=self.resolver,
            network=self.network,
            metadata=self.metadata,
            pki=PKI,
            clock=self.clock,
        )

    @property
    def spec(self) -> NodeSpec:
        """The spec as the agent would have it now, with what runs Consul."""
        return NodeSpec(consul_binary.resolve_runtime(self.given_spec, self.host))

    @spec.setter
    def spec(self, spec: NodeSpec) -> None:
        if spec.consul.runtime == "unit":
            spec = replace(spec, consul=replace(spec.consul, runtime="container"))
        self.given_spec = spec

    @property
    def consul_is_up(self) -> bool:
        is_running = self.systemd.units[paths.CONSUL_UNIT].is_active
        return self.is_consul_bound and (is_running or self.system_engine.has_running("consul"))

    def start_consul(self) -> None:
        """Do what Consul does first, whatever runs it. It keeps no state from an earlier run."""
        self.consul_lives += 1
        self.hung_programs.discard("Consul")
        self.world.left_consul.discard(self.name)
        self.start_consul_node()
        self.consul.start()
        self.consul.recover_from_peers_file()

    def end_consul(self) -> None:
        """End its process from inside; what runs it starts it again unless told otherwise."""
        unit = self.systemd.units[paths.CONSUL_UNIT]
        if not unit.is_active:
            self.system_engine.end("consul")
        elif self.files.exists(paths.CONSUL_NO_RESTART_DROP_IN):
            self.systemd.units[paths.CONSUL_UNIT] = replace(unit, active="inactive")
        else:
            self.start_consul()

    @property
    def engine_is_up(self) -> bool:
        return self.systemd.units[paths.ENGINE_UNIT].is_active

    def require_answer(self, program: str) -> None:
        """Raise NoAnswer, as after a time-out, if the program hangs."""
        if program in self.hung_programs:
            raise NoAnswer("ask", program, 10)

    def start_consul_node(self) -> None:
        """Be the Consul node that the configuration and the disk say, or a new one.

        Consul cannot be used if its configuration names an address that this machine does not have.
        A node that already runs on another machine is noted in `World.duplicate_starts`.
        """
        config = self.files.texts.get(paths.CONSUL_CONFIG)
        is_renamed = self.hostname not in ("", self.name)
        if is_renamed and config and json.loads(config)["node_name"] == self.hostname:
            self.world.rename(self, self.hostname)
        self.is_consul_bound = config is None or f'"bind_addr": "{self.address}"' in config
        node_id = self.files.read(NODE_ID)
        if node_id is None:
            node_id = f"node-{next(self.world.ids)}"
            self.files.write(NODE_ID, node_id, 0o600)
        for other in self.world.machines.values():
            if other is not self and other.files.read(NODE_ID) == node_id:
                message = f"{self.name} has started as Consul node {node_id}"
                self.world.duplicate_starts.append(message)

    def lose_power(self) -> None:
        """Turn the machine off at once. Only what is on its disk is left."""
        self.is_off = True
        self.files.forget_run()
        self.network.guard_rules = ()
        self.network.dns_rules = ()
        self.network.has_dns_address = False
        self.network.is_resolved_listening = False
        self.world.end_sessions_of(self.name)
        for name, unit in self.systemd.units.items():
            self.systemd.units[name] = replace(unit, active="inactive")
        for name, container in self.system_engine.containers.items():
            self.system_engine.containers[name] = replace(container, status="exited")

    def boot(self) -> None:
        """Start all enabled units. A unit may fail to start."""
        self.is_off = False
        self.systemd.daemon_reload()
        if self.systemd.units[dns.RESOLVED_UNIT].load == "loaded":
            self.files.texts[dns.STUB_RESOLV_CONF] = RESOLVED_STUB
        enabled = {name for name, unit in self.systemd.units.items() if unit.enabled == "enabled"}
        for name in self._units_in_boot_order():
            if name in enabled:
                with contextlib.suppress(HostError):
                    self.systemd.start(name)

    def _units_in_boot_order(self) -> list[str]:
        """Return the units' names: first the one that settles which machine this is.

        The Docker Engine is last, because in a classic Swarm it waits for Consul.
        """
        early = [name for name in self.systemd.units if name == paths.IDENTITY_UNIT]
        late = [name for name in self.systemd.units if name == paths.ENGINE_UNIT]
        return [*early, *(name for name in self.systemd.units if name not in early + late), *late]
