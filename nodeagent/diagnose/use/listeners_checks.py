"""Checks that a program listens behind each port that a container or a service publishes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE, Commands
from nodeagent.diagnose.services.failure_types import on_node
from nodeagent.diagnose.use.listeners_facts import DEAD_PORTS, DeadPort
from nodeagent.diagnose.use.remote_ports_facts import REFUSING_SERVICES, RefusingService
from nodeagent.machine.model import short_hostname
from nodeagent.shared.findings import (
    Facts,
    Finding,
    failure,
    join_first,
    note,
    post_startup_check,
    warning,
)

SLOW_START_S = 120.0  # a task without a health check counts as running before its program listens


def _check_listeners(facts: Facts) -> Iterator[Finding]:
    yield from map(_dead_port_finding, facts.if_collected(DEAD_PORTS, []))
    yield from map(_refusal_finding, facts.if_collected(REFUSING_SERVICES, []))


def _refusal_finding(refusal: RefusingService) -> Finding:
    service, node = refusal["service"], short_hostname(refusal["node"])
    return warning(
        cause=f"service {service} refuses connections to port {refusal['published']} on {node}: "
        f"nothing listens on its port {refusal['target']}, or only on loopback",
        evidence=(
            "the program has to listen on 0.0.0.0, and on the port that is published as the target",
        ),
        look=(on_node(node, f"nodeagent diagnose {shlex.quote(service)}"),),
        service=service,
        nodes=(node,),
        is_elsewhere=True,
        is_transient=refusal["age_s"] < SLOW_START_S,
        confidence="likely",
    )


def _dead_port_finding(port: DeadPort) -> Finding:
    service, target = port["service"], port["target"]
    owner = f"service {service}" if service else f"container {port['container']}"
    published = f"port {port['published'][0]}" if port["published"][0] else "a published port"
    subject = f"{published} of {owner} leads to its port {target}/{port['protocol']}"
    look = (f"docker logs --tail 20 {shlex.quote(port['container'])}",)
    if port["loopback"]:
        return failure(
            cause=f"{subject}, where the program listens only on {port['loopback']}",
            evidence=(
                "loopback is not reached from outside the container: "
                "set the program's own listen address to 0.0.0.0",
            ),
            look=look,
            service=service,
            explains=("use.ports",),
        )
    # A web server often has 80 and 443 published, and uses one of them.
    if not port["other_ports"] or port["has_live_port"]:
        return note(cause=f"{subject}, where nothing listens", look=look, service=service)
    others = join_first([str(number) for number in port["other_ports"]], 4)
    fix = _republish_commands(port)
    advice = "publish the port that the program serves on, or have it listen on the published one"
    return warning(
        cause=f"{subject}, but the program listens on {others}",
        evidence=() if fix else (advice,),
        fix=fix,
        look=look,
        service=service,
        confidence="likely",
    )


def _republish_commands(port: DeadPort) -> Commands:
    """Return the command that leads a service's ports to its only listener; else ().

    A plain container would have to be created again, and would lose its files.
    """
    if not port["service"] or len(port["other_ports"]) != 1:
        return ()
    kind = f"protocol={port['protocol']},mode={port['mode']}"
    words = ["docker", "service", "update", "--detach"]
    words += ["--publish-rm", f"target={port['target']},{kind}"]
    for number in port["published"]:
        published = f"published={number}," if number else ""
        words += ["--publish-add", f"{published}target={port['other_ports'][0]},{kind}"]
    return (f"{shlex.join([*words, port['service']])}  # on a server",)


CHECKS = (
    post_startup_check(
        "use.listeners",
        "use",
        "a program listens behind each published port",
        _check_listeners,
        REQUIRES_ENGINE,
    ),
)
