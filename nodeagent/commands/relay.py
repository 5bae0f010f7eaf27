"""Handles a single-node command that is given a cluster directory.

Depending on its entry in commands/command_table.py, the command is either relayed to nodes over
SSH, or refused with a pointer to the equivalent cluster command. This happens before the command's
own code runs, so that it cannot mistake the directory for one of its arguments and then change the
user's computer.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from nodeagent.commands.cluster_argument import is_cluster_directory, open_cluster
from nodeagent.commands.command_table import PUBLIC_COMMANDS
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, UsageError

STATE_AFTER = {"pause": "paused", "resume": "not paused"}
OPTIONS_WITH_PATH = ("--merge", "--restore", "--root", "--secrets", "--spec", "--svg")


class Relay(NamedTuple):
    """A command line that is to be relayed to nodes, split into its parts."""

    directory: Path
    node: str | None  # the value of --node
    words: list[str]  # the rest, which is the command line on a node

    def run(self, arguments: argparse.Namespace) -> int:
        """Run the command on the nodes; `arguments` is `words` as parsed by this release."""
        from nodeagent.commands.secrets import confirm_forget
        from nodeagent.laptop import consul, relay
        from nodeagent.laptop.status import describe_unlisted, find_server, find_unlisted_nodes
        from nodeagent.machine.terminal import with_yes

        command, words = arguments.command_name, list(self.words)
        subcommand = getattr(arguments, "of_secrets", "")
        if getattr(arguments, "svg", None) not in (None, Path("-")):
            raise UsageError("--svg would write its file on a node: use --svg - > FILE")
        cluster = open_cluster(self.directory)
        machines = [cluster.machine(self.node)] if self.node else list(cluster.machines)
        if PUBLIC_COMMANDS[command].with_cluster == "all nodes":
            exit_code = relay.run_on_each(cluster, machines, words, STATE_AFTER[command])
            if unlisted := {} if self.node else find_unlisted_nodes(cluster, cluster.servers):
                cluster.say(describe_unlisted(cluster, unlisted, "not changed"))
            if command == "pause":
                option = ["--node", self.node] if self.node else []
                resume = shell_command("nodeagent", "resume", cluster.directory.path, *option)
                cluster.say(advise("To end the pause:", resume))
            return exit_code

        machine = machines[0] if self.node else find_server(cluster)[0]
        if command == "consul":
            return consul.run_consul(cluster, machine, arguments.words)
        if command == "timeline" and not (self.node or arguments.cluster or arguments.boot):
            words.append("--cluster")
        if subcommand == "forget":  # the server has no terminal on which to ask
            confirm_forget(arguments)
            # An earlier release on that server has no -y.
            words = with_yes([word for word in words if word not in ("-y", "--yes")])
        exit_code = relay.run_on(cluster, machine, words)
        if subcommand == "rotate" and exit_code == Exit.OK:
            push = shell_command("nodeagent", "push", cluster.directory.path)
            cluster.say(advise("To renew the directory's keys and user-data:", push))
        return exit_code


def find_relay(argv: Sequence[str]) -> Relay | None:
    """Return None unless this is a single-node command that was given a cluster directory.

    Raises UsageError if that command cannot be relayed, or if --node is empty.
    """
    operands = [word for word in argv if not word.startswith("-")]
    command = PUBLIC_COMMANDS.get(operands[0]) if operands else None
    if command is None or command.with_cluster == "own":
        return None
    words, node = _without_node_option(argv)
    operands = _operands(words)[1:]
    # A reason for a pause and Consul's arguments can be any words.
    candidates = operands[:1] if command.takes_any_words else operands
    directory = next((word for word in candidates if is_cluster_directory(Path(word))), None)
    if directory is None:
        return None
    if node == "":  # probably an unset variable, which must not select all nodes
        raise UsageError("--node needs the name of a node")
    position = next(index for index, word in enumerate(words) if word in PUBLIC_COMMANDS)
    del words[words.index(directory, position + 1)]
    relay = Relay(Path(directory), node, words[position:])
    if command.with_cluster == "refused" or _operands(relay.words)[:2] == ["secrets", "new"]:
        raise _refusal(relay)
    return relay


def _operands(words: Sequence[str]) -> list[str]:
    return [
        word
        for before, word in zip(["", *words], words, strict=False)
        if not word.startswith("-") and before not in OPTIONS_WITH_PATH
    ]


def _without_node_option(argv: Sequence[str]) -> tuple[list[str], str | None]:
    words = list(argv)
    for position, word in enumerate(argv):
        if word.startswith("--node="):
            return words[:position] + words[position + 1 :], word.partition("=")[2]
        if word == "--node" and position + 1 < len(argv):
            return words[:position] + words[position + 2 :], argv[position + 1]
    return words, None


def _refusal(relay: Relay) -> UsageError:

    from nodeagent.commands.suggestions import COMMANDS_FOR_A_CLUSTER

    name = relay.words[0]
    node = [relay.node] if relay.node else []
    on_node = shell_command(
        "nodeagent", "ssh", relay.directory, *node, "--", "nodeagent", *relay.words
    )
    # With --node, do not suggest `uninstall`, which would reset all nodes.
    command = COMMANDS_FOR_A_CLUSTER.get("leave" if name == "reset" and node else name, "")
    values = {"CLUSTER": shell_command(relay.directory), "NODE": shell_command(*node) or "NODE"}
    command = re.sub("CLUSTER|NODE", lambda found: values[found[0]], command) or on_node
    name = "secrets new" if name == "secrets" else name
    return UsageError(f"{name} does not take a cluster directory; for a cluster, run:", command)
