"""Whether the Engine answers, and has what it needs itself: data, containerd, its port, its store.

CHECKS has all checks of the Engine, in the order of blame: first what is wrong with its options
(`engine_config`), last what its containers lack (`engine_containers`).
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.checks import engine_config, engine_containers
from nodeagent.diagnose.checks.engine_common import (
    APPLY,
    LIVE,
    MAX_CHARACTERS,
    RESTART,
    Commands,
    broken,
    config,
    directory_for_socket,
    engine_log,
    flags,
    is_busy,
    is_running,
    last_words,
    running_info,
    running_options,
    start_if_down,
    version,
    version_number,
)
from nodeagent.diagnose.facts.engine import CLASSIC, INFO, PING, line_time
from nodeagent.diagnose.facts.engine_config import DATA_ROOT, ENGINE_SERVICE, PROGRAM, DataRoot
from nodeagent.diagnose.findings import Check, Facts, Finding, note, settling, warning
from nodeagent.diagnose.step_findings import About, step_findings
from nodeagent.machine.dockerd_flags import CONSUL_TOKEN
from nodeagent.spec import daemon_json_rules
from nodeagent.spec.daemon_json_schema import GRAPH_DRIVERS
from nodeagent.spec.engine_options import CLASSIC_BEFORE, DEFAULT_DATA_ROOT
from nodeagent.steps.engine.step import OLDEST

CONTAINERD = "containerd.service"
CLIENT_API = (1, 45)  # the newest that our client of the Engine speaks (docker-py 7.2)
RECENT_S = 60.0  # a failure of the Engine's store that is older may be over
FIND_OTHER_BUILD = ("apt-cache policy docker.io docker-ce",)

# What an Engine that does not run breaks; never what is wrong with daemon.json by itself.
ALL_ELSE = ("unit.docker", "eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")


# -- the program and its data


def _version(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that is too old for nodeagent, or too new for a classic Swarm.

    Not judged where the program has not told its version.
    """
    installed = version(facts)
    if not installed:
        return
    if version_number(facts) < OLDEST:
        yield broken(
            f"Docker Engine {installed} is older than {OLDEST[0]}.{OLDEST[1]}",
            fix=("apt-get update", "apt-get install --only-upgrade docker.io"),
        )
        return
    asked_mode = facts.maybe("spec").get("mode")
    is_classic = "classic" in (asked_mode, facts.get("mode"))
    if is_classic and version_number(facts) >= CLASSIC_BEFORE:
        yield _too_new_for_classic(facts, installed)
        return  # the one that still runs must not be restarted
    running = running_info(facts).get("version")
    if running and running != installed:
        yield note(
            cause=f"Docker Engine {installed} is installed, and {running} still runs",
            fix=RESTART,
        )


def _too_new_for_classic(facts: Facts, installed: str) -> Finding:
    cause = f"the spec wants a classic Swarm, which ended with Engine 23.0, and this is {installed}"
    if facts.get("mode") == "classic":
        cause = f"this node is in a classic Swarm, and its Engine was upgraded to {installed}"
    return Finding(
        cause=cause,
        evidence=(f"{paths.SWARM_MODE}: {facts.get('mode')}", f"dockerd --version: {installed}"),
        fix=FIND_OTHER_BUILD,
        explains=(*ALL_ELSE, "eng.cfg.agent"),
    )


def _build(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that is to keep its networks in Consul, and was built without that.

    Debian leaves it out from 20.10.17 on. Such an Engine does not start.
    """
    store = config(facts).get("cluster-store")
    if not store or version_number(facts) >= CLASSIC_BEFORE:
        return
    has_consul = facts[PROGRAM].get("has_consul") is not False
    reason, _ = daemon_json_rules.refusal(
        {"cluster-store": store}, version(facts), has_consul=has_consul, is_classic=True
    )
    if reason or last_words(facts, "discovery service not supported"):
        yield Finding(
            cause=reason or f"this build of Docker Engine {version(facts)} has no Consul in it",
            evidence=(f"{paths.DAEMON_JSON}: cluster-store", "dockerd: no libkv/store/consul"),
            fix=FIND_OTHER_BUILD,
            explains=ALL_ELSE,
        )


def _data_root(facts: Facts) -> Iterator[Finding]:
    """Find a directory of data that the Engine cannot use, or that is not the one it used before.

    Images and containers that were left in another place are not lost; they are only not seen.
    """
    root = facts[DATA_ROOT]
    path = root["path"]
    reason = _unusable_root(root, is_used=is_running(facts))
    if reason:
        yield Finding(
            cause=reason,
            evidence=(f"data-root: {path}",),
            fix=_way_to_data(facts),
            explains=ALL_ELSE,
        )
        return
    old_images = sum(root["default_images"].values())
    old_containers = root["default_containers"]
    is_empty = not any(root["images"].values()) and not root["containers"]
    if (old_images or old_containers) and is_empty:
        yield warning(
            cause=f"the Engine's data is in {path} now: {old_containers} containers and "
            f"{old_images} images are left in {DEFAULT_DATA_ROOT}",
            evidence=(f"data-root: {path}",),
            fix=(f"ls {DEFAULT_DATA_ROOT}/containers",),
        )
    path_in_use = running_info(facts).get("root")
    if path_in_use and path_in_use != path and not root["entries"]:
        # Restarted as it is, the Engine would begin anew, without its containers and its Swarm.
        yield warning(
            cause=f"the Engine uses {path_in_use}, and {path}, which is empty, from its next start",
            evidence=(f"data-root: {path}",),
            fix=(f"sudoedit {paths.DAEMON_JSON}  # data-root: {path_in_use}, or move its data",),
            explains=("eng.cfg.drift",),
        )


def _way_to_data(facts: Facts) -> Commands:
    """Return how the Engine gets to its data again.

    It is started only where that has helped: without its disk it would begin anew in an empty
    directory. One that has done so already runs on if the disk cannot be mounted.
    """
    root = facts[DATA_ROOT]
    path = shlex.quote(root["path"])
    place = shlex.quote(root["not_mounted"]) if root["not_mounted"] else ""
    if place and is_running(facts):
        stop = "systemctl stop docker.socket docker.service"
        return (stop, f"mount {place}", "systemctl start docker.service")
    if place:
        return ("systemctl reset-failed docker.service", f"mount {place} && {RESTART[0]}")
    if root["uid"]:
        return start_if_down(facts, (f"chown root: {path}",))
    return start_if_down(facts, (f"ls -ld {path}", f"findmnt --target {path}"))


def _unusable_root(root: DataRoot, *, is_used: bool) -> str:
    """Return why the Engine cannot keep its data in its directory; "" if it can.

    One that is not there is made at the next start: that is a fault only while it `is_used`.
    """
    path = root["path"]
    if root["is_there"] and not root["is_directory"]:
        if root["link"]:
            return f"{path} is a link to {root['link']}, which is not there"
        return f"{path} is not a directory"
    if root["not_mounted"]:
        return f"the disk that /etc/fstab has for {root['not_mounted']} is not mounted"
    if root["uid"]:
        return f"{path} belongs to user {root['uid']}, not to root"
    if not root["is_there"] and is_used:
        return f"{path} is gone while the Engine runs"
    return ""


def _containerd(facts: Facts) -> Iterator[Finding]:
    """Find a containerd that runs without the socket that the Engine is told to use.

    The Engine then starts no containers, and waits for the socket at its next start.
    """
    unit = facts[ENGINE_SERVICE]
    socket = unit["containerd"]
    if socket and facts.is_active(CONTAINERD) and not unit["has_containerd"]:
        path = shlex.quote(socket)
        yield Finding(
            cause=f"{socket} is gone, although {CONTAINERD} runs",
            evidence=(f"dockerd --containerd={socket}",),
            # Containers run on, and the Engine finds the new socket by itself. Docker makes a
            # directory in its place if a container mounts it while it is gone.
            fix=(f"[ ! -d {path} ] || rmdir {path} && systemctl restart {CONTAINERD}",),
            explains=(*ALL_ELSE, "consul.*"),
        )


# -- storage drivers


def _storage(facts: Facts) -> Iterator[Finding]:
    """Find images that an earlier storage driver keeps, and an Engine that fell back to vfs."""
    info = facts[INFO]
    root = facts[DATA_ROOT]
    if not info:
        return
    driver = info["driver"]
    images = root["images"]  # their number, by the driver that stores them
    other_drivers = [name for name in images if name != driver and images[name]]
    if other_drivers and not images.get(driver):
        name = max(other_drivers, key=images.__getitem__)
        yield warning(
            cause=f"the Engine uses {driver}: it does not see {images[name]} images stored by "
            f"{name}",
            evidence=(f"{root['path']}/image/{name}",),
            fix=_back_to_driver(facts, name),
        )
    is_in_file = config(facts).get("storage-driver")
    is_chosen = is_in_file or "storage-driver" in flags(facts)
    if driver == "vfs" and not is_chosen:
        yield warning(
            cause="the Engine found no storage driver but vfs, which copies every image whole"
        )


def _back_to_driver(facts: Facts, name: str) -> Commands:
    """Return how the Engine sees an earlier driver's images again; () if it would lose others."""
    info = facts[INFO]
    options = config(facts)
    asks_for_containerd = daemon_json_rules.has_feature(options, daemon_json_rules.CONTAINERD_STORE)
    if info["driver"] in GRAPH_DRIVERS and not asks_for_containerd:
        return (f"sudoedit {paths.DAEMON_JSON}  # storage-driver: {name}",)
    # With containerd's store no older driver can be named, or the Engine does not start.
    if info.get("images") != 0 or info.get("containers") != 0:
        return ()
    edit = f"features: {{{daemon_json_rules.CONTAINERD_STORE}: false}}, and no storage-driver"
    return (f"sudoedit {paths.DAEMON_JSON}  # {edit}",)


# -- its socket and its API


def _socket(facts: Facts) -> Iterator[Finding]:
    """Find an active Engine that does not answer: its socket is gone, refuses, or dockerd hangs.

    An Engine that does not run is not asked, for that would start it.
    """
    state = facts[PING]["state"]
    if state in ("answers", "inactive"):
        return
    if state == "directory":
        yield directory_for_socket(facts)
        return
    if state in ("absent", "refused") and is_busy(facts):  # the agent restarts it
        return
    causes = {
        "absent": f"{paths.ENGINE_SOCKET} is gone, although docker.service runs",
        "refused": f"nobody listens at {paths.ENGINE_SOCKET}, although docker.service runs",
        "timeout": f"dockerd runs and does not answer at {paths.ENGINE_SOCKET}: it hangs",
    }
    fix: Commands = ("systemctl restart docker.socket docker.service",)
    if state == "timeout":
        fix = ("journalctl -b -u docker.service -n 30", *RESTART)
    cause = causes.get(state, f"dockerd answers {state} at {paths.ENGINE_SOCKET}")
    yield broken(cause, f"GET /_ping at {paths.ENGINE_SOCKET}: {state}", fix=fix)


def _api(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that speaks only versions of its API that our client does not know.

    Newer Engines drop old versions: 29.0 began with 1.44.
    """
    info = facts[INFO]
    server = facts[PING].get("by", "")
    if server and not server.startswith("Docker"):
        yield broken(f"{server} answers at {paths.ENGINE_SOCKET}, not a Docker Engine", fix=())
    oldest_api = info["api"][0] if info else ""
    numbers = re.match(r"(\d+)\.(\d+)$", oldest_api)
    if numbers is None:
        return
    major, minor = numbers.groups()
    if (int(major), int(minor)) > CLIENT_API:
        ours = ".".join(map(str, CLIENT_API))
        yield broken(
            f"the Engine speaks API {oldest_api} and newer, and nodeagent speaks {ours} and older",
            "GET /version: MinAPIVersion",
            fix=("systemctl edit docker.service  # Environment=DOCKER_MIN_API_VERSION=1.24",),
        )


# -- classic Swarm: its store in Consul, and its port


def _store(facts: Facts) -> Iterator[Finding]:
    """Find what keeps the Engine of a classic Swarm from its store in Consul.

    Overlay networks live there: without the store the Engine sees no networks but its own.
    """
    port = facts[CLASSIC]
    store = config(facts).get("cluster-store")
    if not port or not store:
        return
    unwritten = list(step_findings(facts, "port", (paths.ENGINE_ENVIRONMENT,), ("swarm.*",)))
    yield from unwritten
    if not unwritten and not port["is_token_in_use"]:
        yield broken(
            f"the Engine still shows Consul another token than {paths.ENGINE_ENVIRONMENT} holds",
            f"/proc/PID/environ of dockerd: {CONSUL_TOKEN} differs",
        )
    running_store = running_options(facts).get("cluster-store")
    if running_store == "" and not is_busy(facts):
        yield broken(f"the Engine runs without its store, {store}", "GET /info: no ClusterStore")
    yield from _recent_store_failure(facts)


def _recent_store_failure(facts: Facts) -> Iterator[Finding]:
    """Find a failure of the last minute in the Engine's log, if it still runs."""
    now = facts["clock"]["now"]
    if not is_running(facts):
        return
    for line in engine_log(facts)["lines"]:
        failure = re.search(r"in discovery failed: (.*)", line)
        if failure is None:
            continue
        age_s = now - line_time(line)
        if age_s < RECENT_S:
            reason = failure[1][:60].strip('"')
            yield broken(f"the Engine does not reach its store: {reason}", line[:150])
            return


def _drop_in(facts: Facts) -> Iterator[Finding]:
    """Find a docker.service that does not run as our drop-in says, in a classic Swarm.

    The drop-in gives the Engine its token for Consul and its port, and has it wait for Consul
    before it starts.
    """
    if not facts[CLASSIC]:
        return
    ours = str(paths.ENGINE_DROP_IN)
    of_step = list(
        step_findings(facts, "port", (paths.ENGINE_DROP_IN, "no-socket-activation"), ("swarm.*",))
    )
    service = facts[ENGINE_SERVICE]
    reload = ("systemctl daemon-reload", *RESTART)
    if of_step:
        yield from of_step
    elif ours not in service["drop_ins"]:
        yield broken(f"systemd has not read {ours}", "systemctl show -p DropInPaths", fix=reload)
    elif str(paths.ENGINE_ENVIRONMENT) not in service["environment_files"]:
        others = [drop_in for drop_in in service["drop_ins"] if drop_in != ours]
        culprit = f" ({others[-1]} comes after it)" if others else ""
        yield broken(f"docker.service has lost its EnvironmentFile of {ours}{culprit}", fix=reload)


def _port(facts: Facts) -> Iterator[Finding]:
    """Find what keeps the managers of a classic Swarm from this Engine's port, with its mutual TLS.

    Without the port this node is lost to the Swarm, although its Engine runs.
    """
    port = facts[CLASSIC]
    if not port:
        return
    path = paths.ENGINE_CERTIFICATE
    now = facts["clock"]["now"]
    days_over = (now - port["certificate"].get("not_after", now)) / 86400
    if days_over > 0:  # on a worker the step goes on with it, until a server signs another one
        cause = f"the Engine's certificate expired {days_over:.1f} days ago ({path})"
        yield broken(cause, f"openssl x509 -noout -dates -in {path}", fix=APPLY)
        return
    subjects: About = (paths.ENGINE_TLS, paths.ENGINE_PORT_SOCKET, "engine-port-closed")
    files = f"the port's files: {path}, {paths.ENGINE_PORT_SOCKET}"  # the step may name neither
    for finding in step_findings(facts, "port", subjects, ("swarm.*",)):
        yield replace(finding, evidence=(*finding.evidence, files))


# -- what it says itself


def _warnings(facts: Facts) -> Iterator[Finding]:
    """Pass on what the Engine says that it misses in the kernel or in its configuration."""
    is_classic = facts.get("mode") == "classic"
    for warning_text in facts[INFO].get("warnings") or ():
        one_line = " ".join(warning_text.split())
        text = one_line.removeprefix("WARNING: ").rstrip(".")
        if not (is_classic and "external k/v store" in text):  # a classic Swarm has to have one
            yield note(cause=f"the Engine warns: {text}"[:MAX_CHARACTERS])


def _proxy(facts: Facts) -> Iterator[Finding]:
    """A proxy that is dead keeps the Engine from all images, and nothing else says so."""
    for proxy, answer in facts[INFO].get("proxies", {}).items():
        if answer != "connected":
            yield warning(
                cause=f"the Engine's proxy {proxy} does not answer ({answer}): it pulls no images",
                evidence=("docker info: HTTP Proxy, HTTPS Proxy",),
                fix=("systemctl cat docker.service  # it is set there, or in daemon.json",),
            )


CHECKS = (
    *engine_config.CHECKS,
    Check("eng.build", "engine", "this build supports what daemon.json asks for", _build),
    Check("eng.version", "engine", "the Engine's version suits the Swarm of the spec", _version),
    Check("eng.dataroot", "engine", "the Engine finds its data", _data_root),
    settling("eng.containerd", "engine", "containerd runs, and its socket is there", _containerd),
    Check("eng.dropin", "engine", "docker.service has our drop-in (classic)", _drop_in),
    settling("eng.port", "engine", "the Engine's TLS port is open (classic)", _port),
    settling("eng.socket", "engine", "the Engine answers at its socket", _socket, ("unit.docker",)),
    Check("eng.api", "engine", "the Engine speaks an API that we know", _api, LIVE),
    settling("eng.clusterstore", "engine", "the Engine uses its store in Consul (classic)", _store),
    Check(
        "eng.storage", "engine", "the Engine uses the storage driver that has its images", _storage
    ),
    *engine_containers.CHECKS,
    Check("eng.proxy", "engine", "the Engine's proxies answer", _proxy, LIVE),
    Check("eng.warnings", "engine", "the Engine itself reports no warnings", _warnings, LIVE),
)
