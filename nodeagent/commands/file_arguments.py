"""Reads the files that are given on the command line: specs, machine lists and release files.

A spec is checked more strictly here than by the agent, which has to accept whatever an earlier
release accepted. A person who creates nodes or validates a file wants to hear immediately about a
placeholder, a mistyped check, or an option that breaks the Engine.
"""

from __future__ import annotations

import functools
import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from nodeagent.commands.messages import say
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Problem, SpecError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.machine import input_file
from nodeagent.spec import document, engine_options, spec, start_failures
from nodeagent.spec.keys import NEW_CONSUL_IMAGE, Cluster
from nodeagent.spec.spec import Reader

log = logging.getLogger(__name__)
SpecKind = TypeVar("SpecKind", bound=Cluster)

# RFC 2606 and RFC 6761: names that are reserved for documentation.
EXAMPLE_NAME = re.compile(r"(.*\.)?(example\.(com|org|net)|example|invalid)\.?")
# What a registered domain looks like: example.com or example.co.uk, but not a subdomain of either.
REGISTERED_DOMAIN = re.compile(r"[^.]+\.([a-z]{2,}|(com?|org|net|ac|gov|edu)\.[a-z]{2})")
PRIVATE_SUFFIXES = (".consul", ".internal", ".local", ".lan", ".test", ".arpa")

Lines = Mapping[str, int]  # the line of each key, by its path, such as `engine.options.bip`


@frozen_dataclass
class NamedFile:
    """A file for new machines that a spec names, with the digest that it must have."""

    section: str  # of the spec
    key: str  # the key in that section whose value is `location`
    location: str | None  # a URL or a path
    sha256: str | None


# -- Specs and cluster files


def load(file: Path, kind: type[SpecKind], default_image: str = NEW_CONSUL_IMAGE) -> SpecKind:
    """Read a `Spec` or `Cluster` from a file, as `parse` does; `-` is standard input."""
    return parse(document.read(file), input_file.display_name(file), kind, default_image)


def parse(
    text: str, file_name: str, kind: type[SpecKind], default_image: str = NEW_CONSUL_IMAGE
) -> SpecKind:
    """Parse a `Spec` or `Cluster` and apply `check_strictly`. Each problem has its line number.

    If the text is not a valid spec, the SpecError also contains what `check_strictly` finds in the
    Engine's options, so that one pass over a pasted daemon.json is enough.
    """
    reader = Reader(file_name)
    try:
        parsed_spec = spec.parse_with(reader, text, kind, default_image)
    except SpecError as error:
        lacks_role = kind is spec.Spec and "role" not in reader.lines
        if not lacks_role:  # otherwise `validate` reads it once more, as a cluster file
            _warn_of_options(reader.engine_options, file_name, reader.lines)
        problems = [*error.problems]
        problems += _option_problems(reader.engine_options, file_name, reader.lines)
        raise SpecError(_in_file_order(problems)) from None
    check_strictly(parsed_spec, file_name, reader.lines)
    return parsed_spec


def check_strictly(cluster: Cluster, file_name: str, lines: Lines | None = None) -> None:
    """Raise SpecError for placeholders and settings that cannot work, and warn of risky ones.

    An unknown check is only a warning, and must never block a node: a check may have another name
    in the next release, while the spec stays as it is.
    """
    lines = lines or {}
    options = dict(cluster.engine.options or {})
    _warn_of_fixed_address(cluster, file_name, lines)
    _warn_of_public_domain(cluster, file_name, lines)
    _warn_of_repository_url(cluster, file_name, lines)
    _warn_of_options(options, file_name, lines)
    if cluster.diagnose.mute:
        _warn_of_unknown_checks(cluster.diagnose.mute, file_name)
    problems = _option_problems(options, file_name, lines)
    for problem in placeholders(cluster, file_name):
        problems.append(problem._replace(line=lines.get(problem.path)))
    if problems:
        raise SpecError(_in_file_order(problems))


def _in_file_order(problems: list[Problem]) -> tuple[Problem, ...]:
    """Sort problems by their lines; those without one, such as a missing key, come last."""
    return tuple(sorted(problems, key=lambda problem: (problem.line is None, problem.line)))


def _option_problems(options: dict[str, Any], file_name: str, lines: Lines) -> list[Problem]:
    problems = []
    for key, message in start_failures.problems_on_any_engine(options).items():
        line = lines.get(f"engine.options.{key}")
        hint = "begin it with https://" if key == "registry-mirrors" else ""
        printable = message if message.isprintable() else ascii(message)
        problems.append(Problem(file_name, line, "engine.options", printable, hint))
    return problems


def _warn_of_options(options: dict[str, Any], file_name: str, lines: Lines) -> None:
    for key, message, hint in engine_options.option_warnings(options):
        line = lines.get(f"engine.options.{key}")
        log.warning("%s", Problem(file_name, line, "engine.options", message, hint))


def _warn_of_fixed_address(cluster: Cluster, file_name: str, lines: Lines) -> None:
    """Warn of a single IP address in a cluster file, which needs one file for each machine."""
    is_one_address = re.fullmatch(r"[0-9.]+(/32)?", cluster.address)
    if is_one_address and cluster.servers > 1 and not isinstance(cluster, spec.Spec):
        message = f"only one machine can have {cluster.address}, and there are "
        message += f"{cluster.servers} servers"
        hint = "give the machines' network, such as 10.10.0.0/16, or an interface's name"
        log.warning("%s", Problem(file_name, lines.get("address"), "address", message, hint))


def _warn_of_public_domain(cluster: Cluster, file_name: str, lines: Lines) -> None:
    """Warn if this file gives Consul a domain that is probably the user's own website."""
    domain = cluster.domain
    is_public = REGISTERED_DOMAIN.fullmatch(domain) and not domain.endswith(PRIVATE_SUFFIXES)
    if is_public and "domain" in lines:
        message = (
            f"this is Consul's DNS domain, not your website's: nodes and containers will send "
            f"lookups of names in {domain} to Consul, and it cannot be changed later"
        )
        hint = "for a new cluster, remove the line, or write `domain: consul`"
        log.warning("%s", Problem(file_name, lines["domain"], "domain", message, hint))


def _warn_of_repository_url(cluster: Cluster, file_name: str, lines: Lines) -> None:
    """Warn if this file has a bucket's URL as providers show it, instead of restic's form."""
    path = "backups.volumes.repository"
    if path not in lines:
        return
    address = redact(cluster.backups.volumes.repository or "")
    scheme, _, rest = address.partition("://")
    host, _, bucket = rest.partition("/")
    if scheme in ("http", "https"):
        message = "restic needs the type of storage before the URL"
        corrected = f"s3:{address}" if bucket else f"s3:{scheme}://ENDPOINT/BUCKET"
        hint = f"for S3, write `repository: {corrected}`; for a REST server, begin with rest:"
    elif scheme == "s3" and not re.search("[.:]", host):
        message = f"restic reads {host} as a host name, not as a bucket"
        hint = f"write `repository: s3:https://ENDPOINT/{rest}`, with your provider's S3 endpoint"
    else:
        return
    log.warning("%s", Problem(file_name, lines[path], path, message, hint))


def _warn_of_unknown_checks(muted_checks: tuple[str, ...], file_name: str) -> None:
    from nodeagent.diagnose import diagnose

    for check in muted_checks:
        if not diagnose.find_checks(check):
            message = f"no check is called {check!r}"
            hint = diagnose.suggest_name(check)
            problem = Problem(file_name, None, "diagnose.mute", message, hint)
            log.warning("%s", problem)


def named_files(cluster: Cluster) -> tuple[NamedFile, ...]:
    """Return the files of nodeagent, Consul and classic Swarm; values that are not set are None."""
    agent = cluster.agent
    consul = cluster.consul
    swarm = cluster.swarm
    return (
        NamedFile("agent", "url", agent.url, agent.sha256),
        NamedFile("consul", "archive", consul.archive, consul.sha256),
        NamedFile("swarm", "archive", swarm.archive, swarm.sha256),
    )


def placeholders(cluster: Cluster, file_name: str) -> Iterator[Problem]:
    """Yield a problem for each value that was copied from an example and not filled in."""
    for server in cluster.join:
        if EXAMPLE_NAME.fullmatch(server):
            message = f"{server} is a placeholder"
            hint = "name your servers, or their addresses"
            yield Problem(file_name, None, "join", message, hint)
    for file in named_files(cluster):
        location = file.location or ""
        host_name = urlsplit(location).hostname or ""
        if EXAMPLE_NAME.fullmatch(host_name):
            path = f"{file.section}.{file.key}"
            message = f"{location} is a placeholder"
            yield Problem(
                file_name, None, path, message, "replace it with the location of your file"
            )
        has_only_zeros = file.sha256 and not file.sha256.strip("0")
        if has_only_zeros:
            path = f"{file.section}.sha256"
            hint = "leave it out"
            if location:
                hint = shell_command("sha256sum", Path(location).name)
            yield Problem(file_name, None, path, "is a placeholder", hint)


# -- Machine lists


def read_machine_list(file: Path) -> str:
    """Return the text of a list of machines; `-` is standard input. Raises UsageError.

    Bytes that cannot be decoded are replaced. Names and addresses are ASCII, so a spreadsheet may
    have its notes in any code page.
    """
    from nodeagent.core import file_limits

    file_name = input_file.display_name(file)
    try:
        data = document.read_bytes(file, file_limits.MACHINE_LIST)
    except OSError as error:
        raise UsageError(f"{file_name} cannot be read: {error.strerror}") from error
    except document.LimitError as error:
        raise UsageError(f"{file_name} has {error.excess}: {error.fix}") from None
    return data.decode(json.detect_encoding(data), "replace")


# -- Release files


def release_finder(named_file: Path | None) -> Callable[[str], Path]:
    """Return a function that finds the release file for an architecture, as `uname -m` names it.

    That file is `named_file`, or else the running program as a single file. The function raises
    UsageError if `named_file` is not a release file or there is no file for the architecture, and
    HostError if a build fails.
    """
    if named_file is None:
        return functools.cache(_file_of_running_program)
    return lambda _processor: _checked_file(named_file)


def _checked_file(file: Path) -> Path:
    from nodeagent.machine.release.release_file import release_identity

    release_identity(file)
    return file.absolute()  # a relative path would be taken for a URL


def _file_of_running_program(processor: str) -> Path:
    from nodeagent.agent.install import running_program
    from nodeagent.machine.release import release_file

    program = running_program()
    if not program.is_self_contained:
        return _built_file(processor)
    own_file = program.file or _kept_file()
    file = release_file.file_of_same_build(own_file, processor)
    if file is None:
        version = release_file.release_identity(own_file).version
        raise UsageError(
            f"{own_file} is not for the machines' architecture, {processor}: specify the matching "
            f"release file with --program nodeagent-{version}-{processor}.pyz"
        )
    return file


def _kept_file() -> Path:
    """Return the release file that `install` has kept on this node."""
    from nodeagent.machine.linux.files import LocalFiles

    files = LocalFiles()
    digest = (files.read(paths.RELEASE_DIGEST) or "").strip()
    if not re.fullmatch("[0-9a-f]{64}", digest) or not files.exists(paths.release(digest)):
        raise UsageError(
            f"this node has no file of its release in {paths.RELEASES}: name one with "
            "--program FILE"
        )
    return paths.release(digest)


def _built_file(processor: str) -> Path:
    from nodeagent.machine.release import builder

    def announce() -> None:
        say(f"building nodeagent for {processor} machines, once, with packages from PyPI")

    package = builder.read_package(builder.RUNNING_PACKAGE)
    return builder.cached_file(package, processor, builder.user_cache(), announce)
