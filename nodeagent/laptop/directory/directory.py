"""The cluster directory on the user's computer: its settings, its machines and its keys.

`bootstrap` and `adopt` create it, the user edits it, and `push` applies the edits to the nodes. It
does not record the state of the nodes, which keep that themselves. It can therefore be shared
through git, except for the files that contain keys.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError, SpecError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.directory.fingerprints import (
    Fingerprints,
    dump_fingerprints,
    fingerprints_of_secrets,
    parse_fingerprints,
)
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.protocols import Files
from nodeagent.shared.engine_packages import PACKAGE_BY_SOURCE, Source
from nodeagent.spec import document, editing, keys, spec
from nodeagent.spec.keys import NEW_CONSUL_IMAGE, Cluster, Restore
from nodeagent.spec.spec import Role, Spec

MACHINES_HEADER = """\
# The cluster's machines. `nodeagent add` and `nodeagent remove` rewrite this file.
# You can edit a LOGIN, which is [USER@]HOST[:PORT], or edit a ROLE and run `nodeagent push`.
"""
_TABLE_HEADING = re.compile(r"^NAME\s+LOGIN\s+ADDRESS\s+ROLE\s*$", re.MULTILINE)
SECRETS_FILE_NAME = "secrets.json"
HEARTBEAT_FILE_NAME = "heartbeat.url"
#: As lines of .gitignore. The user-data holds keys, too.
FILES_WITH_KEYS = (
    "/secrets.json",
    "/secrets.json.*",
    "/server.yaml",
    "/worker.yaml",
    "/restic.*",
    "/heartbeat.url",
    "/machines.txt.orig",  # an Ansible inventory may contain passwords
)
_OLD_KNOWN_HOSTS = "/known_hosts.old"  # which `ssh-keygen -R` leaves
# These keys are not compared with a node's: they only matter when a cluster is created, or follow
# from its machines.
_NOT_COMPARED = ("agent", "restore", "servers", "join", "address")
_REQUIRED_KEYS = ("cluster", "servers", "address", "join")
#: Takes settings, their file's name and its line numbers. Raises SpecError for settings that are
#: valid but cannot work.
StrictCheck = Callable[[Cluster, str, Mapping[str, int]], None]


@frozen_dataclass
class ClusterYaml:
    """The text of cluster.yaml or of a file in nodes/. Any key may be missing from it."""

    path: Path
    text: str  # "": there is none

    @property
    def content(self) -> dict[str, Any] | None:
        """The parsed mapping; None if the text is not a YAML mapping.

        Raises SpecError if the file exceeds a limit, so that no command continues with it.
        """
        try:
            content = document.load(self.text, str(self.path)) or {}
        except document.SpecLimitError:
            raise
        except SpecError:
            return None
        return content if isinstance(content, dict) else None

    @property
    def address(self) -> str:
        """Its `address`; "" if it has none, or one that `parse` will reject."""
        address = (self.content or {}).get("address")
        return str(address) if keys.ADDRESS.error_hint(address) is None else ""

    @property
    def engine_source(self) -> Source | None:
        """Its `engine.packages`; None if it has none, or one that `parse` will reject."""
        engine = (self.content or {}).get("engine")
        written = engine.get("packages") if isinstance(engine, dict) else None
        return next((source for source in PACKAGE_BY_SOURCE if source == written), None)

    def parse(self, defaults: Mapping[str, Any]) -> Cluster:
        """Parse it, taking the keys that it lacks from `defaults`; raises SpecError."""
        image = defaults.get("consul", {}).get("image", NEW_CONSUL_IMAGE)
        return spec.parse(self._text_with_defaults(defaults), str(self.path), Cluster, image)

    def _text_with_defaults(self, defaults: Mapping[str, Any]) -> str:
        """Return the text with the missing keys appended, so that line numbers stay correct.

        A text that is not a mapping is returned unchanged, for the parser to report.
        """
        content = self.content
        if content is None:
            return self.text
        missing = {key: value for key, value in defaults.items() if key not in content}
        if self.text.lstrip().startswith("{"):  # JSON, say, to which no line can be added
            return yaml.safe_dump({**content, **missing}, sort_keys=False)
        if not missing:
            return self.text
        return f"{self.text.rstrip()}\n{yaml.safe_dump(missing, sort_keys=False)}"

    def parse_for(self, node: Spec) -> Cluster:
        """Parse it for a running cluster, taking missing required keys from this node's spec.

        Consul's image also defaults to the node's, because the usual default would upgrade the
        cluster. Raises SpecError.
        """
        present = spec.dump(node)
        text = self._text_with_defaults(
            {key: present[key] for key in _REQUIRED_KEYS if key in present}
        )
        return spec.parse(text, str(self.path), Cluster, node.consul.image)

    def laid_over(self, cluster: Cluster) -> Cluster:
        """Return a cluster's settings, overridden by this file's; raises SpecError."""
        if self.content is None:
            self.parse({})  # raises, with the line
        if not self.content:
            return cluster
        below = yaml.safe_dump(spec.dump(cluster))
        try:
            merged = editing.overlay(below, self.text)
            return spec.parse(merged, str(self.path), Cluster, cluster.consul.image)
        except SpecError as error:  # its lines are those of the merged text
            problems = (each._replace(line=self.lines.get(each.path)) for each in error.problems)
            raise SpecError(tuple(problems)) from error

    @property
    def lines(self) -> dict[str, int]:
        """The line of each key, by its path such as `ports.public`."""
        lines = editing.lines_by_key(self.text) if self.content else {}
        return {editing.dotted(key): line for key, line in lines.items()}

    @property
    def dotted_keys(self) -> list[str]:
        """The keys in the file; a key in a section has the form `ports.public`."""
        return _dotted_keys(self.content or {})

    def differing_keys(self, node: Spec) -> list[str]:
        """Return the keys whose values here differ from the node's; raises SpecError."""
        defaults = spec.dump(node)
        del defaults["role"]
        cluster = self.parse(defaults)
        keys = [key for key in self.dotted_keys if not key.startswith(_NOT_COMPARED)]
        return [key for key in keys if _value_at(cluster, key) != _value_at(node, key)]


@frozen_dataclass
class ClusterDirectory:
    """Reads and writes the files in one cluster's directory."""

    path: Path
    files: Files

    @property
    def machines_file(self) -> Path:
        return self.path / paths.MACHINES_NAME

    @property
    def secrets_file(self) -> Path:
        return self.path / SECRETS_FILE_NAME

    @property
    def known_hosts_file(self) -> Path:
        return self.path / paths.KNOWN_HOSTS_NAME

    @property
    def fingerprints_file(self) -> Path:
        return self.path / "fingerprints"

    def user_data_file(self, role: Role) -> Path:
        return self.path / f"{role}.yaml"

    def check_own_cloud_config(self) -> None:
        """Raise SpecError if there is a cloud-config.yaml that cannot be merged."""
        from nodeagent.laptop.user_data import check_own  # which the daily commands do not load

        own = self.files.read(self._cloud_config_file)
        if own is not None:
            check_own(own, str(self._cloud_config_file))

    def with_own_cloud_config(self, user_data: str) -> str:
        """Return user-data merged with the user's cloud-config.yaml, if there is one."""
        from nodeagent.laptop.user_data import merge_cloud_config

        own = self.files.read(self._cloud_config_file)
        if own is None:
            return user_data
        return merge_cloud_config(user_data, own, str(self._cloud_config_file))

    @property
    def _cloud_config_file(self) -> Path:
        return self.path / "cloud-config.yaml"

    def write_cluster_yaml(self, text: str) -> None:
        present = self.cluster_yaml()
        if text != present.text:
            self.files.write(present.path, text, None if present.text else 0o644)

    def cluster_yaml(self) -> ClusterYaml:
        file = self.path / "cluster.yaml"
        return ClusterYaml(file, self.files.read(file) or "")

    def cluster_name(self) -> str:
        """Return `cluster` in cluster.yaml, or else the directory's own name."""
        named = (self.cluster_yaml().content or {}).get("cluster")
        return self.path.resolve().name if named is None else str(named)

    def has_security_off(self) -> bool:
        return (self.cluster_yaml().content or {}).get("security") in ("off", False)

    def has_port_filter(self) -> bool:
        ports = (self.cluster_yaml().content or {}).get("ports")
        return isinstance(ports, dict) and ports.get("public") is not None

    def is_rehearsal(self) -> bool:
        return (self.cluster_yaml().content or {}).get("rehearsal") is True

    def volumes_settings(self) -> dict[str, Any]:
        """Return the section `backups.volumes` of cluster.yaml; {} if it has no such mapping."""
        section: Any = self.cluster_yaml().content
        for key in ("backups", "volumes"):
            section = section.get(key) if isinstance(section, dict) else None
        return section if isinstance(section, dict) else {}

    def storage_address(self) -> str:
        """Return `backups.volumes.repository` in cluster.yaml; "" if it has none."""
        return str(self.volumes_settings().get("repository") or "")

    def fingerprints(self) -> Fingerprints:
        """Return the fingerprints of the cluster's keys; empty if unknown or security is off.

        A directory from an earlier release has no `fingerprints` file, so secrets.json is used
        instead.
        """
        recorded = self._recorded_fingerprints()
        return recorded if recorded or self.has_security_off() else self._secrets_fingerprints()

    def fingerprints_source(self) -> Path:
        return self.fingerprints_file if self._recorded_fingerprints() else self.secrets_file

    def _recorded_fingerprints(self) -> Fingerprints:
        return parse_fingerprints(self.files.read(self.fingerprints_file) or "")

    def _secrets_fingerprints(self) -> Fingerprints:
        return fingerprints_of_secrets(self.files.read(self.secrets_file) or "")

    def record_fingerprints(self, present: Fingerprints) -> None:
        """Save these fingerprints. Older ones of this cluster stay: a node may miss a rotation."""
        known = self.fingerprints()
        updated = known | present if known & present else present
        if not updated:
            self.files.remove(self.fingerprints_file)
        elif updated != self._recorded_fingerprints():
            self.files.write(self.fingerprints_file, dump_fingerprints(updated), 0o644)

    def has_other_key(self) -> bool:
        """Whether secrets.json is another cluster's, as after a colleague recreated the cluster."""
        recorded, own = self._recorded_fingerprints(), self._secrets_fingerprints()
        return bool(recorded and own) and recorded.isdisjoint(own)

    def other_key_error(self) -> RefusedError:
        return RefusedError(
            f"{self.secrets_file} has the key of another cluster, perhaps of an earlier "
            f"{self.cluster_name()}, whose backups it decrypts. Move it away, and run this again:",
            self._command_to_move(self.secrets_file),
        )

    def command_to_forget_keys(self) -> str:
        """Return the command that makes the directory fetch its keys from the servers again."""
        files = [self.fingerprints_file, self.secrets_file]
        return " && ".join(self._command_to_move(file) for file in files if self.files.exists(file))

    def _command_to_move(self, file: Path) -> str:
        return shell_command("mv", file, self.unused_name(file))

    def unused_name(self, file: Path) -> Path:
        """Return the name under which to keep a file that is replaced, such as secrets.json.1."""
        names = (file.with_name(f"{file.name}.{number}") for number in itertools.count(1))
        return next(name for name in names if not self.files.exists(name))

    def check_files(self) -> None:
        """Raise UsageError if cluster.yaml is missing, or a file in nodes/ would be ignored.

        Raises SpecError for a cloud-config.yaml that cannot be merged, and RefusedError for the
        key of another cluster.
        """
        if self.has_other_key():
            raise self.other_key_error()
        cluster_yaml = self.cluster_yaml()
        if not cluster_yaml.text.strip():
            raise UsageError(
                f"there is no {cluster_yaml.path}; this writes it from the running cluster:",
                shell_command("nodeagent", "bootstrap", self.path),
            )
        self.check_own_cloud_config()
        expected = {self.node_yaml(machine.name).path.name for machine in self.machines()}
        for name in self.files.names(self.path / "nodes"):
            if name.endswith((".yaml", ".yml")) and name not in expected:
                raise UsageError(
                    f"{self.path / 'nodes' / name} belongs to no machine in {self.machines_file}: "
                    "call it NAME.yaml, or remove it"
                )

    def check_settings(self, cluster: Cluster, check_strictly: StrictCheck) -> None:
        """Check cluster.yaml, already parsed as `cluster`, and the nodes' own Engine options."""
        cluster_yaml = self.cluster_yaml()
        check_strictly(cluster, str(cluster_yaml.path), cluster_yaml.lines)
        for machine in self.machines():
            self.check_node_yaml(machine.name, cluster, check_strictly)

    def check_node_yaml(self, node: str, cluster: Cluster, check_strictly: StrictCheck) -> None:
        """Raise SpecError if this node's own settings are invalid together with the cluster's."""
        file = self.node_yaml(node)
        merged = file.laid_over(shared_settings(cluster))
        if "engine" in file.lines:  # otherwise only the cluster's warnings would be repeated
            check_strictly(merged, str(file.path), file.lines)

    def node_yaml(self, node: str) -> ClusterYaml:
        """Return the file with the settings that only this node has; usually there is none."""
        file = self.path / "nodes" / f"{node}.yaml"
        return ClusterYaml(file, self.files.read(file) or "")

    def machines(self) -> tuple[Target, ...]:
        """Return the listed machines; raises UsageError if machines.txt is invalid.

        The result is empty if the file is missing, or is a list that the user has put there as
        input for `bootstrap`.
        """
        text = self.files.read(self.machines_file) or ""
        if not _TABLE_HEADING.search(text):
            return ()
        try:
            return machine_list.parse_lines(text)
        except UsageError as error:
            raise UsageError(f"{self.machines_file}: {error}") from error

    def earlier_machines(self) -> list[Target]:
        """Return the machines of the lists that a restore has replaced, the newest list first."""
        machines: list[Target] = []
        for number in itertools.count(1):
            text = self.files.read(Path(f"{self.machines_file}.{number}"))
            if text is None:
                break
            with contextlib.suppress(UsageError):
                machines[:0] = machine_list.parse_lines(text)
        return machines

    def write_machines(self, targets: Sequence[Target]) -> None:
        """Write machines.txt, servers first. If the machines are the same, it is left untouched.

        A list that the user wrote in another format is kept as machines.txt.orig.
        """
        if set(targets) == set(self.machines()):
            return
        present_text = self.files.read(self.machines_file)
        if present_text and not _TABLE_HEADING.search(present_text):
            original = self.machines_file.with_suffix(".txt.orig")
            if self.files.ignores_modes(original):  # the list itself was just as open
                self.files.write(original, present_text, None)
            else:
                self.files.write(original, present_text, 0o600)
        ordered = sorted(targets, key=lambda target: target.role)
        self.files.write(self.machines_file, MACHINES_HEADER + machine_list.dump(ordered), 0o644)

    def ignore_keys(self, say: Say) -> None:
        """Keep the keys out of git, and the directory out of images that are built around it."""
        from nodeagent.laptop import ignore_files, ignore_patterns  # not for the daily commands

        globs = key_globs()
        ignore_files.keep_directory_out(self.files, "the cluster's keys", self.path, globs, say)
        file, comment = self.path / ignore_patterns.GITIGNORE, "# ssh-keygen -R leaves this."
        ignore_patterns.append(self.files, file, [_OLD_KNOWN_HOSTS], comment)


def key_globs() -> list[str]:
    """Return the names of the files in a cluster directory that may contain keys."""
    from nodeagent.machine.linux.files import TEMPORARY_FILES

    return [*(line.lstrip("/") for line in FILES_WITH_KEYS), TEMPORARY_FILES]


def shared_settings(node: Cluster) -> Cluster:
    """Return the cluster file that a node's spec implies."""
    values = {field.name: getattr(node, field.name) for field in dataclasses.fields(Cluster)}
    values["restore"] = Restore()
    if not node.consul.archive:  # the digest is that of a copy of the image, made by a server
        values["consul"] = dataclasses.replace(node.consul, sha256=None)
    return Cluster(**values)


def _dotted_keys(content: Mapping[str, Any]) -> list[str]:
    """Return the keys in a valid spec, those in sections in the form `ports.public`."""
    keys: list[str] = []
    for key, value in content.items():
        if dataclasses.is_dataclass(getattr(Cluster, str(key), None)):
            keys += [f"{key}.{inner}" for inner in (value if isinstance(value, dict) else ())]
        else:
            keys.append(key)
    return keys


def _value_at(cluster: Cluster, key: str) -> object:
    value: object = cluster
    for name in key.split("."):
        value = getattr(value, name)
    return value
