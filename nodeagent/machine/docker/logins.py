"""Reads the user's registry logins from Docker's configuration and its credential helpers."""

from __future__ import annotations

import base64
import json
import os
import queue
import threading
import warnings
from collections.abc import Callable, Collection

from nodeagent.core.control_characters import one_line
from nodeagent.core.json_text import parse
from nodeagent.machine.model import JsonObject

NO_LOGIN = "e30="  # `{}`, which replaces a service's login; without any, the Engine keeps it
LOGINS_VARIABLE = "DOCKER_AUTH_CONFIG"  # as config.json; for Docker's client too, it comes first
HELPER_TIMEOUT_S = 60.0  # a credential helper may ask the user to unlock a keychain
#: In the order of Docker's client: the Swarm compares a service's logins as text.
_LOGIN_KEYS = ("username", "password", "serveraddress", "identitytoken")


def read_logins(registries: Collection[str], warn: Callable[[str], None]) -> dict[str, str]:
    """Return the user's login for each registry that has one, as the header `X-Registry-Auth`.

    A login that cannot be read is only a warning, since the images may be public.
    """
    logins = {}
    for registry in sorted(registries) if _has_settings() else ():
        answers: queue.SimpleQueue[str | Exception] = queue.SimpleQueue()
        threading.Thread(target=_read_login, args=(registry, answers), daemon=True).start()
        try:
            answer = answers.get(timeout=HELPER_TIMEOUT_S)
        except queue.Empty:
            answer = TimeoutError("its credential helper does not answer")
        if isinstance(answer, Exception):
            warn(one_line(f"Warning: your login for {registry} cannot be read: {answer}"))
        elif answer:
            logins[registry] = answer
    return logins


def stored_login(registry: str) -> JsonObject | None:
    """Return the login in config.json or its credential helper; raises DockerException."""
    import docker.auth  # slow to load

    # For a missing helper, the SDK prints a Python warning before it raises the same message.
    warnings.filterwarnings("ignore", category=UserWarning, module=r"docker\.credentials\.")
    return docker.auth.load_config().resolve_authconfig(registry)


def _has_settings() -> bool:
    """Whether Docker's library could find any login. Loading it takes a tenth of a second."""
    has_variable = any(map(os.environ.get, (LOGINS_VARIABLE, "DOCKER_CONFIG")))
    files = map(os.path.expanduser, ("~/.docker/config.json", "~/.dockercfg"))
    return has_variable or any(map(os.path.exists, files))


def _read_login(registry: str, answers: queue.SimpleQueue[str | Exception]) -> None:
    from docker.errors import DockerException

    try:
        found = _from_environment(registry) or stored_login(registry)
    except DockerException as error:
        answers.put(DockerException(error.__cause__ or error))  # its own text has the cause's repr
        return
    except (ValueError, TypeError, AttributeError, KeyError, OSError):  # their texts may quote it
        source = f"{LOGINS_VARIABLE} or " * bool(os.environ.get(LOGINS_VARIABLE))
        answers.put(ValueError(f"{source}Docker's config.json is damaged; log in again"))
        return
    values = {key.lower(): value for key, value in (found or {}).items()}
    login = {key: values[key] for key in _LOGIN_KEYS if values.get(key)}
    text = json.dumps(login, separators=(",", ":"), ensure_ascii=False)
    answers.put(base64.urlsafe_b64encode(text.encode()).decode() if login else "")


def _from_environment(registry: str) -> JsonObject | None:
    import docker.auth

    if not (text := os.environ.get(LOGINS_VARIABLE)):
        return None
    logins = docker.auth.parse_auth(parse(text)["auths"])
    return docker.auth.AuthConfig({"auths": logins}).resolve_authconfig(registry)
