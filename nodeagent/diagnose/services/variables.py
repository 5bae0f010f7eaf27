"""Finds environment variables of a service that look like mistakes. It never quotes values."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from nodeagent.core.redaction import is_secret_name
from nodeagent.diagnose.services.mounts import innermost_target
from nodeagent.machine.swarm.services import SECRETS_DIRECTORY

_PLACEHOLDER = r"\$\{[A-Z_][A-Z\d_]*(?::?[-?][^}]*)?\}"
_NAME_OF_A_VALUE = r"(?!.*FILE).*(HOST|HOSTNAME|PORT|URL|USER|USERNAME|PASS|PASSWORD|TOKEN)"
_EMPTY = "is empty"
_NOT_READ = "`docker stack deploy` does not read .env: export its variables first"
_NOT_EXPANDED = "`docker stack deploy` takes a value in an env_file as it stands"


class OddVariable(NamedTuple):
    name: str
    problem: str  # follows its name
    advice: str
    is_fault: bool = False  # if not, healthy services have it too, and it only explains a failure

    def is_mentioned_in(self, log: str) -> bool:
        """Whether it is a password or a token that the log mentions, not just lists."""
        is_named = re.search(rf"""\b{re.escape(self.name)}\b(?!["']?\s*[=:])""", log) is not None
        return is_named and is_secret_name(self.name) and self.problem != _EMPTY

    def may_explain(self, kind: str, log: str) -> bool:
        """Whether it is a likely cause of this kind of trouble, which the log shows."""
        if self.is_fault or self.name in log:
            return True
        if kind in ("exit-code", "log-setting-missing", "log-login-refused"):
            return is_secret_name(self.name)
        is_bad_host = self.name.endswith(("HOST", "HOSTNAME")) and self.problem != _EMPTY
        return is_bad_host and kind == "log-name-unresolved"


def odd_variables(
    environment: Iterable[str],
    mounted: Collection[str],
    ends_in_newline: Callable[[str], bool] = lambda _: False,
) -> Iterator[OddVariable]:
    """`mounted` has the paths of a task's mounts, secrets and configs.

    `ends_in_newline` is given a secret's path. Only the node of a task can tell.
    """
    for variable in environment:
        name, _, value = variable.partition("=")
        if not value:
            yield OddVariable(name, _EMPTY, _NOT_READ)
        elif re.search(r"://[^/@:]*:@", value):
            yield OddVariable(name, "has an empty password", _NOT_READ)
        elif re.search(_PLACEHOLDER, value):
            # A command or a pattern is often meant to be expanded in the container.
            is_fault = re.fullmatch(rf"{_PLACEHOLDER}|[\w+:]+://\S+", value) is not None
            yield OddVariable(name, "has a ${...} that is not expanded", _NOT_EXPANDED, is_fault)
        elif re.fullmatch(r"""(["']).*\1""", value):
            yield OddVariable(name, "has quotes as part of its value", _NOT_EXPANDED)
        elif re.fullmatch(rf"{SECRETS_DIRECTORY}/[\w.-]+", value):
            if not innermost_target(value, mounted):
                paths = ", ".join(each for each in mounted if each.startswith(SECRETS_DIRECTORY))
                advice = f"list the secret under `secrets`; the service has: {paths or 'none'}"
                yield OddVariable(name, "names a secret that is not mounted", advice, is_fault=True)
            elif re.fullmatch(_NAME_OF_A_VALUE, name):  # some programs do take a path there
                advice = f"many images read a secret's file only if the variable is {name}_FILE"
                yield OddVariable(name, "has the path of a secret, not its value", advice)
            elif ends_in_newline(value):
                problem = f"names {value}, which ends in a newline"
                yield OddVariable(name, problem, "make that secret again with printf, not echo")
