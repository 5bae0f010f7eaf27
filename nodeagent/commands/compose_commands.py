"""Answers a command of Compose that nodeagent lacks with the command line to type instead."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.commands.cluster_argument import names_cluster
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import UsageError

#: The options of Compose's commands whose value is the next word.
_VALUE_OPTIONS = (
    *("-e", "--env", "-u", "--user", "-w", "--workdir", "-t", "--timeout", "-f", "--file", "-p"),
    *("--name", "--entrypoint", "--profile", "--env-file", "--scale", "--rmi", "-s", "--signal"),
)


def refuse_compose_command(name: str, words: Sequence[str]) -> None:
    """Raise UsageError, with the command line to type, if this is one of Compose's commands."""
    values = _VALUE_OPTIONS if name != "rm" else ()  # its -f and -s are switches
    positions = [
        at
        for at, (before, word) in enumerate(zip(["", *words], words, strict=False))
        if not word.startswith("-") and before not in values
    ]
    cluster = [words[positions.pop(0)]] if positions and names_cluster(words[positions[0]]) else []
    names = [words[at] for at in positions]

    def command(verb: str, *rest: str) -> Fix:
        return Fix(shell_command("nodeagent", verb, *cluster, *rest))

    volumes = [] if {"-v", "--volumes"}.isdisjoint(words) else ["--volumes"]
    undeploy = ("To remove a stack, run:", command("undeploy", *names[:1] or ["STACK"], *volumes))
    remove = shell_command("nodeagent", "remove", *cluster or ["CLUSTER"], "NODE")
    stop = command("deploy", *(f"--scale={each}=0" for each in names or ["SERVICE"]))
    in_container = list(words[positions[0] + 1 :]) if positions else []
    if in_container and "--" not in in_container:
        in_container.insert(0, "--")
    run = command("exec", *names[:1] or ["SERVICE"], "--new", *in_container)
    advice: dict[str, list[Line]] = {
        "up": ["To deploy the project, and wait until it is up, run:", command("deploy")],
        "start": ["To start the project's stopped services, deploy it:", command("deploy")],
        "stop": ["To stop a service, deploy the project without its replicas:", stop],
        "scale": [
            "To scale a service until its next deployment, run:",
            command("deploy", *(f"--scale={each}" for each in names or ["SERVICE=N"])),
        ],
        "build": ["To build the images and deploy them, run:", command("deploy", "--build")],
        "pull": ["To deploy the newest images, run:", command("deploy", "--pull")],
        "down": [*undeploy],
        "rm": [*undeploy, "To remove a node from the cluster, run:", Fix(remove)],
        "run": ["To run a command in a new container of a service, run:", run],
    }
    if name in advice:
        raise UsageError([f"{name} is a command of Compose.", *advice[name]])
