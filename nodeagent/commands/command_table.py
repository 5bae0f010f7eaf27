"""All commands, in the groups in which `nodeagent help --all` lists them.

Listing them here, without importing their modules, keeps the program quick to start.
"""

from itertools import chain
from typing import Literal, NamedTuple


class Command(NamedTuple):
    """A command's module, its summary, and how it treats a cluster directory."""

    module: str  # the module in commands/ that defines it
    about: str  # its summary in the help: one line, in the imperative
    takes_cluster: bool = False  # it works on this node, or over SSH with a cluster directory
    # What happens if a cluster directory is among its arguments. With "own", the command handles
    # that itself. Otherwise commands/relay.py runs it on the nodes named here, or refuses it.
    with_cluster: Literal["own", "a server", "all nodes", "refused"] = "own"
    takes_any_words: bool = False  # if so, only the first word can be a cluster directory
    needs_node: bool = False  # without a cluster directory, it runs only on a node


def _relayed(
    module: str, about: str, to: Literal["a server", "all nodes"], *, takes_any_words: bool = False
) -> Command:
    return Command(module, about, True, to, takes_any_words, needs_node=True)


def _local(module: str, about: str) -> Command:
    return Command(module, about, with_cluster="refused")


#: The commands that people type, by the title of their group.
GROUPS = {
    "create a cluster": {
        "bootstrap": Command("bootstrap", "create a cluster from existing machines, over SSH"),
        "adopt": Command("adopt", "start managing an existing Swarm, without disrupting it"),
        "validate": Command(
            "validate", "check a cluster directory, a config file or a machine list"
        ),
    },
    "change a cluster": {
        "deploy": Command("deploy", "deploy a Compose file, and wait until its services are up"),
        "rollback": Command("rollback", "return a stack to its previous release"),
        "restart": Command("restart", "restart a stack or services, and wait until they are up"),
        "undeploy": Command("undeploy", "remove a stack, and on request its volumes"),
        "push": Command("push", "apply the settings in the cluster directory to all nodes"),
        "add": Command("add", "add a machine to a cluster, over SSH"),
        "remove": Command(
            "remove", "remove a node from a cluster, and uninstall nodeagent from it"
        ),
        "drain": Command(
            "drain",
            "move a node's tasks to other nodes, or end the drain",
            takes_cluster=True,
            needs_node=True,
        ),
        "move": Command("move", "move a service and its volumes to another node"),
        "reboot": Command("reboot", "reboot a cluster's nodes, one at a time"),
        "update": Command(
            "update",
            "list the pending updates, or install them now",
            takes_cluster=True,
            needs_node=True,
        ),
        "backup": Command(
            "backup",
            "list, create or download backups",
            takes_cluster=True,
            needs_node=True,
        ),
        "restore": Command(
            "restore",
            "restore a service, a volume or the whole cluster from backups",
            takes_cluster=True,
        ),
        "recover": Command(
            "recover",
            "recover from a lost quorum, new IP addresses or a damaged Consul",
            takes_cluster=True,
            needs_node=True,
        ),
        "uninstall": Command(
            "uninstall", "delete the Swarm, and remove nodeagent from all machines"
        ),
    },
    "inspect a cluster": {
        "status": Command(
            "status", "show the status of all nodes, or of one node", takes_cluster=True
        ),
        "diagnose": Command(
            "diagnose",
            "find what is wrong with a cluster or a node, and how to fix it",
            takes_cluster=True,
        ),
        "changes": Command(
            "changes",
            "show what has changed on nodes since they were last healthy",
            takes_cluster=True,
            needs_node=True,
        ),
        "ps": Command("ps", "list the services, or a stack's tasks and volumes"),
        "logs": Command(
            "logs",
            "show the logs of a stack, a service or the nodes",
            takes_cluster=True,
        ),
        "ssh": Command("ssh", "open a shell or run a command on a node"),
        "exec": Command("ssh", "open a shell or run a command in a service's container"),
        "tunnel": Command("tunnel", "forward a port on your computer to a service's port"),
    },
    "on a node": {
        "apply": _local("apply", "apply this node's spec once, and show the progress"),
        "plan": _local("plan", "show what `apply` would change on this node"),
        "pause": _relayed(
            "pause",
            "stop the agent from making changes, until you run `resume`",
            "all nodes",
            takes_any_words=True,
        ),
        "resume": _relayed("pause", "let a paused agent make changes again", "all nodes"),
        "services": _relayed(
            "services", "list the containers that publish a port, on all nodes", "a server"
        ),
        "timeline": _relayed(
            "timeline",
            "show how long each step took from boot until the node was ready",
            "a server",
        ),
        "consul": _relayed(
            "consul",
            "run the Consul CLI with this node's token",
            "a server",
            takes_any_words=True,
        ),
        "compose": _relayed(
            "consul", "print this node's Consul (and classic Swarm) as a Compose file", "a server"
        ),
        "install": _local(
            "install", "install nodeagent, its systemd units and a spec on this machine"
        ),
        "leave": _local("leave", "remove this node from its cluster"),
        "reset": _local("reset", "remove nodeagent and its data, and restore your original files"),
    },
    "user-data and images": {
        "user-data": _local("user_data", "generate cloud-init user-data for new machines"),
        "bake": _local("images", "prepare a machine image: install what all nodes have in common"),
        "seal": _local("images", "remove machine-specific data before you create an image"),
        "verify-image": _local("images", "check an image for leftover machine-specific data"),
    },
    "other": {
        "secrets": _relayed(
            "secrets", "create and rotate the keys that a cluster's nodes share", "a server"
        ),
        "schema": Command("validate", "print the JSON Schema of node.yaml"),
        "completion": Command("completion", "print a tab completion script for your shell"),
        "version": Command("help", "show the version of nodeagent"),
        "help": Command("help", "list the commands, or show a command's options"),
    },
}

#: What `nodeagent --help` lists, by task: the commands for managing a cluster remotely.
EVERYDAY_COMMANDS = {
    "create a cluster": ("bootstrap", "adopt"),
    "run applications": (
        *("deploy", "ps", "logs", "exec", "tunnel"),
        *("restart", "rollback", "undeploy"),
    ),
    "find a fault": ("status", "diagnose"),
}
#: It lists these without their summaries, to fit on one screen.
OCCASIONAL_COMMANDS = {
    "protect data": ("backup", "restore", "move", "recover"),
    "manage nodes": ("ssh", "push", "add", "remove", "update", "reboot", "uninstall"),
}

#: The commands that only the agent and systemd run. No help lists them, and none is ever suggested.
INTERNAL_COMMANDS = {
    "run": Command(
        "internal_commands",
        "apply this node's spec continuously; nodeagent.service runs it",
    ),
    "before-engine": Command(
        "internal_commands",
        "delay a classic Swarm's Engine until its store is up; docker.service runs it",
    ),
    "before-daemons": Command(
        "internal_commands",
        "move away the state of a cloned disk; nodeagent-identity.service runs it",
    ),
    "update-here": Command(
        "internal_commands", "check for and apply updates here; nodeagent-update.service runs it"
    ),
    "backup-here": Command(
        "internal_commands", "take, copy and send the backups that are due; the agent runs it"
    ),
    "restore-here": Command(
        "internal_commands", "restore the cluster on this new server; the agent runs it"
    ),
    "volumes-here": Command(
        "internal_commands", "back up and restore this node's volumes; the agent runs it"
    ),
    "unpause-containers": Command(
        "internal_commands", "unpause containers after a volume backup; a timer runs it"
    ),
    "send-to-restic": Command(
        "internal_commands", "store a cluster backup with the volume backups; the agent runs it"
    ),
    "wait-for-volumes": Command(
        "internal_commands", "wait until a restored cluster has its volumes; restore runs it"
    ),
    "block-volumes": Command(
        "internal_commands", "block the volumes that are waiting for a restore; the agent runs it"
    ),
    "identify-volumes": Command(
        "internal_commands", "record the identity of the volumes that tasks use; the agent runs it"
    ),
    "guard-directories": Command(
        "internal_commands", "keep tasks off directories whose disk is absent; the agent runs it"
    ),
    "check-directories": Command(
        "internal_commands", "check what a move or a restore would replace; the agent runs it"
    ),
    "self-test": Command(
        "internal_commands", "test whether containers work; the agent and bootstrap run it"
    ),
    "try-storage": Command(
        "internal_commands", "test access to the backup storage; push and bootstrap run it"
    ),
    "install-wireguard": Command(
        "internal_commands", "install the packages for encryption; the agent runs it"
    ),
    "wait-for-encryption": Command(
        "internal_commands", "wait until encryption matches the spec; push runs it"
    ),
    "recovery-task": Command(
        "internal_commands", "survey this node, or do its part of a recovery; recover runs it"
    ),
    "record-baseline": Command(
        "internal_commands",
        "record a snapshot of this node's configuration; the agent runs it",
    ),
    "heartbeat-here": Command(
        "internal_commands", "call the heartbeat URL if all is well; the agent runs it"
    ),
    "explain-failures": Command(
        "internal_commands",
        "print the reason codes of failing services; the agent runs it",
    ),
    "going-down": Command(
        "internal_commands", "drain this node during its shutdown; systemd runs it"
    ),
    "serve-images": Command(
        "internal_commands", "serve the cluster's images; nodeagent-images.service runs it"
    ),
    "images-here": Command(
        "internal_commands", "keep this node's images and directories; the agent runs it"
    ),
    "repair-fdb": Command(
        "internal_commands", "restore missing VXLAN forwarding (FDB) entries; the agent runs it"
    ),
}

PUBLIC_COMMANDS = dict(chain.from_iterable(group.items() for group in GROUPS.values()))
COMMANDS = PUBLIC_COMMANDS | INTERNAL_COMMANDS

#: The commands that change a whole cluster. tests/unit/laptop/test_changing_commands.py runs each.
CLUSTER_CHANGING_COMMANDS = ("bootstrap", "adopt", *GROUPS["change a cluster"])
#: A closed output, SIGHUP and SIGTERM interrupt these commands as Ctrl-C does.
CHANGING_COMMANDS = (
    *(
        *CLUSTER_CHANGING_COMMANDS,
        "apply",
        "pause",
        "resume",
        "install",
        "leave",
        "reset",
        "secrets",
    ),
    *("bake", "seal", "recovery-task", "wait-for-volumes", "wait-for-encryption"),
)
