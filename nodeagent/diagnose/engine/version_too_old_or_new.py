"""Checks that the Engine's version and build suit nodeagent and the spec's kind of Swarm."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.common_facts import MODE, SPEC
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_json_options
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.engine.findings import (
    BROKEN_WITHOUT_ENGINE,
    BROKEN_WITHOUT_SWARM,
    RESTART_ENGINE,
)
from nodeagent.diagnose.engine.installed_dockerd import (
    PROGRAM,
    installed_version,
    installed_version_number,
)
from nodeagent.diagnose.engine.journal import search_exit_log
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION
from nodeagent.shared.findings import Check, Facts, Finding, failure, note
from nodeagent.spec import start_failures
from nodeagent.spec.daemon_json import CLUSTER_STORE_REMOVED_IN

FIND_OTHER_BUILD = ("apt-cache policy docker.io docker-ce",)


def _check_version(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that is too old for nodeagent, or too new for a classic Swarm.

    Nothing is reported if dockerd did not print its version.
    """
    installed = installed_version(facts)
    if not installed:
        return
    if installed_version_number(facts) < MIN_ENGINE_VERSION:
        major, minor = MIN_ENGINE_VERSION
        yield failure(
            cause=f"Docker Engine {installed} is older than {major}.{minor}",
            fix=("apt-get update && apt-get install --only-upgrade docker.io",),
            explains=BROKEN_WITHOUT_SWARM,
        )
        return
    asked_mode = facts.known_object(SPEC).get("mode")
    is_classic = "classic" in (asked_mode, facts.known(MODE))
    if is_classic and installed_version_number(facts) >= CLUSTER_STORE_REMOVED_IN:
        yield _too_new_for_classic_finding(facts, installed)
        return  # the one that still runs must not be restarted
    running = running_info(facts).get("version")
    if running and running != installed:
        yield note(
            cause=f"Docker Engine {installed} is installed, and {running} still runs",
            fix=RESTART_ENGINE,
        )


def _too_new_for_classic_finding(facts: Facts, installed: str) -> Finding:
    cause = f"the spec wants a classic Swarm, which ended with Engine 23.0, and this is {installed}"
    if facts.known(MODE) == "classic":
        cause = f"this node is in a classic Swarm, and its Engine was upgraded to {installed}"
    return failure(
        cause=cause,
        evidence=(f"{paths.SWARM_MODE}: {facts.known(MODE)}", f"dockerd --version: {installed}"),
        look=FIND_OTHER_BUILD,
        explains=(*BROKEN_WITHOUT_ENGINE, "eng.cfg.agent"),
    )


def _check_build(facts: Facts) -> Iterator[Finding]:
    """Find an Engine that has `cluster-store` set, but was built without the Consul backend.

    Debian leaves it out from 20.10.17 on. Such an Engine does not start.
    """
    store = daemon_json_options(facts).get("cluster-store")
    if not store or installed_version_number(facts) >= CLUSTER_STORE_REMOVED_IN:
        return
    has_consul = facts[PROGRAM].get("has_consul") is not False
    reason, _ = start_failures.problem_and_fix(
        {"cluster-store": store}, installed_version(facts), has_consul=has_consul, is_classic=True
    )
    if reason or search_exit_log(facts, "discovery service not supported"):
        yield failure(
            cause=reason
            or f"this build of Docker Engine {installed_version(facts)} has no Consul in it",
            evidence=(f"{paths.DAEMON_JSON}: cluster-store", "dockerd: no libkv/store/consul"),
            look=FIND_OTHER_BUILD,
            explains=BROKEN_WITHOUT_ENGINE,
        )


CHECKS = (
    Check("eng.build", "engine", "this build supports what daemon.json asks for", _check_build),
    Check(
        "eng.version", "engine", "the Engine's version suits the Swarm of the spec", _check_version
    ),
)
