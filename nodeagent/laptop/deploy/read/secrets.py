"""Finds the secrets among a project's values, the files that hold them, and the URLs they break."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from nodeagent.core.known_secrets import secrets_in_variable
from nodeagent.core.redaction import is_secret_name, redact
from nodeagent.laptop.deploy.read.variables import VariableUse


def secret_values(
    model: Mapping[str, Any],
    contents: Mapping[tuple[str, str], bytes],
    use: VariableUse,
    variables: Mapping[str, str],
) -> set[str]:
    """Return the contents of secrets, and the secrets in env files and in the used variables."""
    found = {each.value for each in use.in_urls if each.is_password}
    for (section, _), content in contents.items():
        if section == "secrets":
            with contextlib.suppress(UnicodeDecodeError):  # a log cannot quote a binary file
                found.add(content.decode())
    used = {name: variables[name] for name in use.names if name in variables}
    environments = [each.get("environment") for each in _entries(model, "services")]
    for source in filter(None, [used, *use.env_files.values(), *environments]):
        for name, value in source.items():
            found.update(secrets_in_variable(name, value) if isinstance(value, str) else ())
    return found


def has_secrets(variables: Mapping[str, str], known: Collection[str] = ()) -> bool:
    """Whether an env file has a value that may be a secret. A wrong guess does little harm."""
    return any(
        value in known
        or is_secret_name(name)
        or redact(value) != value
        or secrets_in_variable(name, value)
        for name, value in variables.items()
        if value
    )


def secret_files(model: Mapping[str, Any], use: VariableUse, known: Collection[str]) -> list[Path]:
    """Return the files of secrets, and the env files with a secret's value or with a password."""
    secrets = _entries(model, "secrets")
    names = {each.get("environment") for each in secrets}
    found = [Path(each["file"]) for each in secrets if each.get("file")]
    for path, variables in use.env_files.items():
        if has_secrets(variables, known) or any(variables.get(name or "") for name in names):
            found.append(path)
    return found


def describe_broken_urls(model: Mapping[str, Any], use: VariableUse) -> list[str]:
    """Return a warning for each variable that breaks a URL, unless a later file replaces that."""
    broken = [each for each in use.in_urls if each.breaks_url]
    texts = " ".join(_texts(model)) if broken else ""
    warnings: dict[str, str] = {}
    for each in broken:
        if each.url_start in texts:
            warnings.setdefault(
                each.name,
                f"Warning: the variable {each.name} needs URL encoding: a character of its value "
                f"breaks the URL in {each.place.file}:{each.place.line}. Give the URL a second "
                "variable with the percent-encoded value, or choose a value that has only letters "
                "and digits.",
            )
    return list(warnings.values())


def _entries(model: Mapping[str, Any], section: str) -> list[Mapping[str, Any]]:
    return [each for each in (model.get(section) or {}).values() if each]


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _texts(inner)
