"""Suggests corrections for an invalid command line. It is imported only after a mistake.

People follow a suggestion without checking it. So it is better to suggest nothing than a command
that looks similar but does something else, such as `drain` for `undrain`.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from difflib import SequenceMatcher

#: Words from other tools, and their equivalents here. A suggestion is made only where its first
#: word is valid: `create` leads to `bootstrap`, and `secrets create` to `secrets new`.
SYNONYMS = {
    "init": ("bootstrap", "new"),
    "create": ("bootstrap", "new"),
    "setup": ("bootstrap",),
    "join": ("add",),
    "rm": ("undeploy", "remove"),
    "delete": ("undeploy", "remove"),
    "destroy": ("uninstall",),
    "up": ("deploy",),
    "down": ("undeploy",),
    "ls": ("status",),
    "list": ("status",),
    "nodes": ("status",),
    "doctor": ("diagnose",),
    "shell": ("ssh", "exec"),
    "port-forward": ("tunnel",),
    "diff": ("push --plan",),
    "upgrade": ("push --upgrade",),
    "downgrade": ("push --program",),
    "undrain": ("drain --back",),
    "uncordon": ("drain --back",),
    "unadopt": ("adopt --back",),
    "unpause": ("resume",),
    "--dry-run": ("--plan",),
    "--check": ("--plan",),
    "--preview": ("--plan",),
    "--undo": ("--back",),
}

_LEAVE_AND_RESET = "`sudo nodeagent leave`, then `sudo nodeagent reset`"
#: For commands that need a cluster directory: the equivalent on a node.
COMMANDS_ON_A_NODE = {
    "push": "`sudo nodeagent apply`",
    "remove": _LEAVE_AND_RESET,
    "uninstall": _LEAVE_AND_RESET,
}
#: For commands that work only on a node: the equivalent with a cluster directory.
COMMANDS_FOR_A_CLUSTER = {
    "apply": "nodeagent push CLUSTER",
    "plan": "nodeagent push CLUSTER --plan",
    "install": "nodeagent bootstrap CLUSTER MACHINES",
    "leave": "nodeagent remove CLUSTER NODE",
    "reset": "nodeagent uninstall CLUSTER",
    "user-data": "nodeagent push CLUSTER, which renews server.yaml and worker.yaml in it",
    "secrets": "nodeagent secrets rotate CLUSTER gossip",
}
#: Commands that people expect here, and the Docker command that does the job.
DOCKER_COMMANDS = {
    "nodeagent secrets set": "docker secret create NAME FILE",
}

_WAITS = "the command waits for its result"
_ASKS_NOTHING = "this command asks no question"
#: Options of other tools, and why a command that lacks one does not need it.
NEEDLESS_OPTIONS = {
    "-y": _ASKS_NOTHING,
    "--yes": _ASKS_NOTHING,
    "-d": _WAITS,
    "--detach": _WAITS,
    "--timestamps": "each line of a log has its time",
}

MIN_SIMILARITY = 0.75  # the similarity of a four-letter word with two letters swapped
NEGATION = re.compile(r"^(un|de|dis|no-?)|(?<=^with)out")


def did_you_mean(typed: str, valid_words: Collection[str]) -> str:
    """Return ` (did you mean …?)` for a command or an option that is not valid, or ""."""
    if typed in SYNONYMS:
        closest_word = typed
    else:
        candidates = [word for word in (*valid_words, *SYNONYMS) if _is_typo_of(word, typed)]
        closest_word = max(candidates, key=lambda word: _similarity(word, typed), default="")
    if closest_word in valid_words:
        return f" (did you mean {closest_word}?)"
    synonyms = [text for text in SYNONYMS.get(closest_word, ()) if text.split()[0] in valid_words]
    if not synonyms:
        return ""
    return f" (did you mean {' or '.join(synonyms)}?)"


def _is_typo_of(word: str, typed: str) -> bool:
    """Whether `typed` is a misspelling of `word`, rather than another word or its opposite."""
    word, typed = word.lstrip("-"), typed.lstrip("-").lower()
    if word[:1] != typed[:1]:  # opposites differ at the start: --keep-secrets, --drop-secrets
        return False
    similarity = _similarity(word, typed)
    without_negation = max(
        _similarity(NEGATION.sub("", word), typed), _similarity(word, NEGATION.sub("", typed))
    )
    return similarity >= max(MIN_SIMILARITY, without_negation)


def _similarity(word: str, typed: str) -> float:
    return SequenceMatcher(a=word.lstrip("-"), b=typed.lstrip("-").lower()).ratio()
