"""All commands, in the groups in which `nodeagent help --all` lists them.

Listing them here, without importing their modules, keeps the program quick to start.
"""

from itertools import chain
from typing import Literal, NamedTuple


class Command(NamedTuple):
    """Where a command is, and what it is for."""

    module: str  # the module in commands/ that adds it, perhaps with others
    about: str  # the end of the sentence "This command is there to …"; one line of the help
    takes_cluster: bool = False  # it works on this node, or over SSH with a cluster's directory
    # What becomes of a cluster's directory among its arguments. Unless that is the command's own
    # matter, commands/relay.py runs it on those nodes, or refuses it.
    with_cluster: Literal["own", "a server", "all nodes", "refused"] = "own"
    takes_any_words: bool = False  # so only the first can be a cluster's directory
    needs_node: bool = False  # without a cluster's directory, it refuses any other machine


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
        "adopt": Command("adopt", "turn a running Swarm into a cluster, without disturbing it"),
        "validate": Command("validate", "check a spec, a cluster file or a list of machines"),
    },
    "change a cluster": {
        "deploy": Command("deploy", "deploy a stack file, and wait until its services are up"),
        "push": Command("push", "give all nodes what the cluster's directory says"),
        "add": Command("add", "add a machine to a cluster, over SSH"),
        "remove": Command("remove", "take a machine out of a cluster, and nodeagent off it"),
        "drain": Command(
            "drain",
            "move a node's tasks to others without downtime, or end its drain",
            takes_cluster=True,
            needs_node=True,
        ),
        "move": Command("move", "move a service with its volumes to another node"),
        "reboot": Command("reboot", "reboot a cluster's nodes, one at a time"),
        "update": Command(
            "update",
            "show which updates are due in a cluster, or apply them now",
            takes_cluster=True,
            needs_node=True,
        ),
        "backup": Command(
            "backup",
            "show the state of the backups, take one, or download one",
            takes_cluster=True,
            needs_node=True,
        ),
        "restore": Command(
            "restore",
            "list what can be restored, or restore a service or the cluster",
            takes_cluster=True,
        ),
        "recover": Command(
            "recover",
            "continue after a lost quorum, new addresses or a damaged Consul",
            takes_cluster=True,
            needs_node=True,
        ),
        "uninstall": Command(
            "uninstall", "delete the Swarm, and remove nodeagent from all machines"
        ),
    },
    "look at a cluster": {
        "status": Command(
            "status", "show the state of a cluster's nodes, or of one node", takes_cluster=True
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
        "logs": Command(
            "logs",
            "show the log of the agent, of Consul or of the Docker Engine",
            takes_cluster=True,
        ),
        "ssh": Command("ssh", "open a shell, or run a command, on a node"),
        "exec": Command("ssh", "open a shell, or run a command, in a service's container"),
    },
    "on a node": {
        "apply": _local("apply", "make this node what its spec says, once, showing progress"),
        "plan": _local("plan", "show what apply would change here; change nothing"),
        "pause": _relayed(
            "pause",
            "have the agent watch and change nothing, until `resume`",
            "all nodes",
            takes_any_words=True,
        ),
        "resume": _relayed("pause", "have the agent continue after a pause", "all nodes"),
        "services": _relayed(
            "services", "list the containers of all nodes that publish a port", "a server"
        ),
        "timeline": _relayed(
            "timeline", "show where the time of a boot went, until the node was ready", "a server"
        ),
        "consul": _relayed(
            "consul",
            "run Consul's own command, with this node's token",
            "a server",
            takes_any_words=True,
        ),
        "compose": _relayed(
            "consul", "print this node's Consul (and classic Swarm) as a Compose file", "a server"
        ),
        "install": _local("install", "put the program, its units and a spec in place"),
        "leave": _local("leave", "take this node out of its cluster"),
        "reset": _local("reset", "remove nodeagent and all it made, and restore the owner's files"),
    },
    "user-data and images": {
        "user-data": _local("user_data", "write cloud-init user-data for new machines"),
        "bake": _local("images", "install what all nodes share on a machine that becomes an image"),
        "seal": _local("images", "remove from a machine what must not be cloned with its image"),
        "verify-image": _local(
            "images", "list what an image still has of the machine it was made on"
        ),
    },
    "other": {
        "secrets": _relayed(
            "secrets", "create and change the keys that a cluster's nodes share", "a server"
        ),
        "schema": Command("validate", "write the JSON Schema of node.yaml to stdout"),
        "completion": Command("completion", "print the script for tab completion in a shell"),
        "version": Command("help", "show the version of nodeagent"),
        "help": Command("help", "list the commands, or show the options of one"),
    },
}

#: What `nodeagent --help` lists, on one screen: what an owner with a laptop needs.
EVERYDAY_COMMANDS = (
    *("bootstrap", "adopt", "deploy", "status", "diagnose", "logs", "ssh", "exec", "push", "add"),
    *("remove", "reboot", "update", "backup", "restore", "recover", "uninstall"),
)

#: The commands that only the agent and systemd run. No help lists them, and none is ever suggested.
INTERNAL_COMMANDS = {
    "run": Command(
        "internal_commands",
        "make this node what its spec says, continuously; the systemd unit starts it",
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
        "internal_commands", "end the pause for a backup of volumes; a timer runs it"
    ),
    "send-to-restic": Command(
        "internal_commands", "store a backup beside those of the volumes; the agent runs it"
    ),
    "wait-for-volumes": Command(
        "internal_commands", "wait until a restored cluster has its volumes; restore runs it"
    ),
    "block-volumes": Command(
        "internal_commands", "keep containers from mounting awaited volumes; the agent runs it"
    ),
    "try-storage": Command(
        "internal_commands", "read and write the storage for backups; push and bootstrap run it"
    ),
    "install-wireguard": Command(
        "internal_commands", "install the packages for encryption; the agent runs it"
    ),
    "wait-for-encryption": Command(
        "internal_commands", "wait until encryption is as the spec says; push runs it"
    ),
    "recovery-task": Command(
        "internal_commands", "survey this node, or do its part of a recovery; recover runs it"
    ),
    "record-baseline": Command(
        "internal_commands",
        "record a snapshot of this node's configuration; the agent runs it",
    ),
    "heartbeat-here": Command(
        "internal_commands", "call the heartbeat's address if all is well; the agent runs it"
    ),
    "explain-failures": Command(
        "internal_commands",
        "print the reason codes of failing services; the agent runs it",
    ),
    "going-down": Command(
        "internal_commands", "move this node's tasks at its shutdown; systemd runs it"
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

#: The names that commands had in earlier releases. They still work, and no help lists them.
FORMER_NAMES = {"picture": "record-baseline", "mend-rows": "repair-fdb"}
