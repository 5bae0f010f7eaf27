"""All verbs, in the groups in which `nodeagent help --all` lists them.

Listing them here, without importing their modules, keeps the program quick to start.
"""

from itertools import chain
from typing import Literal, NamedTuple


class Verb(NamedTuple):
    """Where a verb is, and what it is for."""

    module: str  # the module in commands/ that adds it, perhaps with others
    about: str  # the end of the sentence "This verb is there to …"; one line of the help
    takes_cluster: bool = False  # it works on this node, or over SSH with a cluster's directory
    # What becomes of a cluster's directory among its arguments. Unless that is the verb's own
    # matter, commands/relay.py runs it on those nodes, or refuses it.
    with_cluster: Literal["own", "a server", "all nodes", "refused"] = "own"
    takes_any_words: bool = False  # so only the first can be a cluster's directory
    needs_node: bool = False  # without a cluster's directory, it refuses any other machine


def _relayed(
    module: str, about: str, to: Literal["a server", "all nodes"], *, takes_any_words: bool = False
) -> Verb:
    return Verb(module, about, True, to, takes_any_words, needs_node=True)


def _local(module: str, about: str) -> Verb:
    return Verb(module, about, with_cluster="refused")


#: The verbs that people type, by the title of their group.
GROUPS = {
    "create a cluster": {
        "bootstrap": Verb("bootstrap", "create a cluster from existing machines, over SSH"),
        "adopt": Verb("adopt", "turn a running Swarm into a cluster, without disturbing it"),
        "validate": Verb("validate", "check a spec, a cluster file or a list of machines"),
    },
    "change a cluster": {
        "deploy": Verb("deploy", "deploy a stack file, and wait until its services are up"),
        "push": Verb("push", "give all nodes what the cluster's directory says"),
        "add": Verb("add", "add a machine to a cluster, over SSH"),
        "remove": Verb("remove", "take a machine out of a cluster, and nodeagent off it"),
        "drain": Verb(
            "drain",
            "move a node's tasks to others without downtime, or end its drain",
            takes_cluster=True,
            needs_node=True,
        ),
        "move": Verb("move", "move a service with its volumes to another node"),
        "reboot": Verb("reboot", "reboot a cluster's nodes, one at a time"),
        "update": Verb(
            "update",
            "show which updates are due in a cluster, or apply them now",
            takes_cluster=True,
            needs_node=True,
        ),
        "backup": Verb(
            "backup",
            "show the state of the backups, take one, or download one",
            takes_cluster=True,
        ),
        "restore": Verb(
            "restore",
            "list what can be restored, or restore a service or the cluster",
            takes_cluster=True,
        ),
        "recover": Verb(
            "recover",
            "continue after a lost quorum, new addresses or a damaged Consul",
            takes_cluster=True,
            needs_node=True,
        ),
        "uninstall": Verb("uninstall", "take nodeagent off all machines of a cluster"),
    },
    "look at a cluster": {
        "status": Verb(
            "status", "show the state of a cluster's nodes, or of one node", takes_cluster=True
        ),
        "diagnose": Verb(
            "diagnose",
            "find what is wrong with a cluster or a node, and how to fix it",
            takes_cluster=True,
        ),
        "changes": Verb(
            "changes",
            "show what has changed on nodes since they were last healthy",
            takes_cluster=True,
            needs_node=True,
        ),
        "logs": Verb(
            "logs",
            "show the log of the agent, of Consul or of the Docker Engine",
            takes_cluster=True,
        ),
        "ssh": Verb("ssh", "open a shell, or run a command, on a node"),
        "exec": Verb("ssh", "open a shell, or run a command, in a service's container"),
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
        "schema": Verb("validate", "write the JSON Schema of node.yaml to stdout"),
        "completion": Verb("completion", "print the script for tab completion in a shell"),
        "version": Verb("help", "show the version of nodeagent"),
        "help": Verb("help", "list the verbs, or show the options of one"),
    },
}

#: What `nodeagent --help` lists, on one screen: what an owner with a laptop needs.
EVERYDAY_VERBS = (
    *("bootstrap", "adopt", "deploy", "status", "diagnose", "logs", "ssh", "exec", "push", "add"),
    *("remove", "reboot", "update", "backup", "restore", "recover", "uninstall"),
)

#: The verbs that only the agent and systemd run. No help lists them, and none is ever suggested.
INTERNAL_VERBS = {
    "run": Verb(
        "internal_verbs",
        "make this node what its spec says, continuously; the systemd unit starts it",
    ),
    "before-engine": Verb(
        "internal_verbs",
        "delay a classic Swarm's Engine until its store is up; docker.service runs it",
    ),
    "before-daemons": Verb(
        "internal_verbs",
        "move away the state of a cloned disk; nodeagent-identity.service runs it",
    ),
    "update-here": Verb(
        "internal_verbs", "check for and apply updates here; nodeagent-update.service runs it"
    ),
    "backup-here": Verb(
        "internal_verbs", "take, copy and send the backups that are due; the agent runs it"
    ),
    "restore-here": Verb(
        "internal_verbs", "restore the cluster on this new server; the agent runs it"
    ),
    "volumes-here": Verb(
        "internal_verbs", "back up and restore this node's volumes; the agent runs it"
    ),
    "unpause-containers": Verb(
        "internal_verbs", "end the pause for a backup of volumes; a timer runs it"
    ),
    "send-to-restic": Verb(
        "internal_verbs", "store a backup beside those of the volumes; the agent runs it"
    ),
    "wait-for-volumes": Verb(
        "internal_verbs", "wait until a restored cluster has its volumes; restore runs it"
    ),
    "block-volumes": Verb(
        "internal_verbs", "keep containers from mounting awaited volumes; the agent runs it"
    ),
    "try-storage": Verb(
        "internal_verbs", "read and write the storage for backups; push and bootstrap run it"
    ),
    "install-wireguard": Verb(
        "internal_verbs", "install the packages for encryption; the agent runs it"
    ),
    "wait-for-encryption": Verb(
        "internal_verbs", "wait until encryption is as the spec says; push runs it"
    ),
    "recovery-task": Verb(
        "internal_verbs", "survey this node, or do its part of a recovery; recover runs it"
    ),
    "record-baseline": Verb(
        "internal_verbs",
        "record a snapshot of this node's configuration; the agent runs it",
    ),
    "heartbeat-here": Verb(
        "internal_verbs", "call the heartbeat's address if all is well; the agent runs it"
    ),
    "explain-failures": Verb(
        "internal_verbs",
        "print the reason codes of failing services; the agent runs it",
    ),
    "going-down": Verb("internal_verbs", "move this node's tasks at its shutdown; systemd runs it"),
    "repair-fdb": Verb(
        "internal_verbs", "restore missing VXLAN forwarding (FDB) entries; the agent runs it"
    ),
}

PUBLIC_VERBS = dict(chain.from_iterable(group.items() for group in GROUPS.values()))
VERBS = PUBLIC_VERBS | INTERNAL_VERBS

#: The verbs that change a whole cluster. tests/unit/laptop/test_changing_commands.py runs each.
CLUSTER_CHANGING_VERBS = ("bootstrap", "adopt", *GROUPS["change a cluster"])
#: A closed output, SIGHUP and SIGTERM interrupt these verbs as Ctrl-C does.
CHANGING_VERBS = (
    *(*CLUSTER_CHANGING_VERBS, "apply", "pause", "resume", "install", "leave", "reset", "secrets"),
    *("bake", "seal", "recovery-task", "wait-for-volumes", "wait-for-encryption"),
)

#: The names that verbs had in earlier releases. They still work, and no help lists them.
FORMER_NAMES = {"picture": "record-baseline", "mend-rows": "repair-fdb"}
