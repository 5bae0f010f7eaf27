"""All verbs, in the groups in which `nodeagent --help` lists them.

Listing them here, without importing their modules, keeps the program quick to start.
"""

from itertools import chain
from typing import NamedTuple


class Verb(NamedTuple):
    """Where a verb is, and what it is for."""

    module: str  # the file in commands/ that adds it, perhaps with others
    about: str  # the end of the sentence "This verb is there to …"; one line of the help
    takes_cluster: bool = False  # it works on this node, or over SSH with a cluster's directory


#: The verbs that people type, by the title of their group.
GROUPS = {
    "create a cluster": {
        "bootstrap": Verb("bootstrap", "create a cluster from existing machines, over SSH"),
        "adopt": Verb("adopt", "turn a running Swarm into a cluster, without disturbing it"),
        "validate": Verb("validate", "check a spec, a cluster file or a list of machines"),
    },
    "change a cluster": {
        "push": Verb("push", "give all nodes what the cluster's directory says, one at a time"),
        "add": Verb("add", "add a machine to a cluster, over SSH"),
        "remove": Verb("remove", "take a machine out of a cluster, and nodeagent off it"),
        "drain": Verb(
            "drain",
            "move a node's tasks to others without downtime, or end its drain",
            takes_cluster=True,
        ),
        "update": Verb(
            "update",
            "show which updates are due in a cluster, or apply them now",
            takes_cluster=True,
        ),
        "backup": Verb(
            "backup",
            "list, take or download backups, or restore an object from one",
            takes_cluster=True,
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
        ),
        "logs": Verb(
            "logs",
            "show the log of the agent, of Consul or of the Docker Engine",
            takes_cluster=True,
        ),
    },
    "on a node": {
        "apply": Verb("apply", "make this node what its spec says, once, showing progress"),
        "plan": Verb("plan", "show what apply would change here; change nothing"),
        "pause": Verb("pause", "have the agent watch and change nothing, until `resume`"),
        "resume": Verb("pause", "have the agent continue after a pause"),
        "services": Verb("services", "list the containers of all nodes that publish a port"),
        "timeline": Verb(
            "timeline", "show where the time of a boot went, until the node was ready"
        ),
        "consul": Verb("compose_and_consul", "run Consul's own command, with this node's token"),
        "compose": Verb(
            "compose_and_consul", "print this node's Consul (and classic Swarm) as a Compose file"
        ),
        "recover": Verb("recover", "continue with only this server after losing quorum for good"),
        "install": Verb("install", "put the program, its units and a spec in place"),
        "leave": Verb("leave", "take this node out of its cluster"),
        "reset": Verb("reset", "remove nodeagent and all it made, and restore the owner's files"),
    },
    "user-data and images": {
        "user-data": Verb("user_data", "write cloud-init user-data for new machines"),
        "bake": Verb("image", "install what all nodes share on a machine that becomes an image"),
        "seal": Verb("image", "remove from a machine what must not be cloned with its image"),
        "verify-image": Verb("image", "list what an image still has of the machine it was made on"),
    },
    "other": {
        "secrets": Verb("secrets", "create and change the keys that a cluster's nodes share"),
        "schema": Verb("validate", "write the JSON Schema of node.yaml to stdout"),
        "completion": Verb("completion", "print the script for tab completion in a shell"),
        "version": Verb("help_and_version", "show the version of nodeagent"),
        "help": Verb("help_and_version", "list the verbs, or show the options of one"),
    },
}

#: The verbs that only the agent and systemd run. No help lists them, and none is ever suggested.
INTERNAL_VERBS = {
    "run": Verb(
        "run", "make this node what its spec says, continuously; the systemd unit starts it"
    ),
    "before-engine": Verb(
        "before_start",
        "delay a classic Swarm's Engine until its store is up; docker.service runs it",
    ),
    "before-daemons": Verb(
        "before_start", "move away the state of a cloned disk; nodeagent-identity.service runs it"
    ),
    "update-here": Verb(
        "update_job", "check for and apply updates here; nodeagent-update.service runs it"
    ),
    "backup-here": Verb(
        "backup_job", "take, copy and send the backups that are due; the agent runs it"
    ),
    "restore-here": Verb("backup_job", "restore the cluster on this new server; the agent runs it"),
    "record-baseline": Verb(
        "record_baseline", "record a snapshot of this node's configuration; the agent runs it"
    ),
    "going-down": Verb(
        "drain_on_shutdown", "move this node's tasks at its shutdown; systemd runs it"
    ),
    "repair-fdb": Verb(
        "repair_fdb", "restore missing VXLAN forwarding (FDB) entries; the agent runs it"
    ),
}

PUBLIC_VERBS = dict(chain.from_iterable(group.items() for group in GROUPS.values()))
VERBS = PUBLIC_VERBS | INTERNAL_VERBS

#: The names that verbs had in earlier releases. They still work, and no help lists them.
FORMER_NAMES = {"picture": "record-baseline", "mend-rows": "repair-fdb"}
