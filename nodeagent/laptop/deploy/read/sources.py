"""Combines a project's Compose files with those that `include` and `extends` refer to."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import yaml

from nodeagent.core.errors import Problem, SpecError
from nodeagent.core.file_limits import MAX_LEVELS
from nodeagent.laptop.deploy.read import forms, nodes, values
from nodeagent.laptop.deploy.read.merge import merge, without_tags
from nodeagent.laptop.deploy.read.nodes import Node, Scope
from nodeagent.laptop.deploy.read.project import Place
from nodeagent.laptop.deploy.read.variables import VariableUse, read_env_file
from nodeagent.spec import document

MAX_INCLUDES = 1000  # a file counts each time that it is included

_REMOTE = re.compile(r"[\w+-]+://|git@")

Link = tuple[int, str]  # in a chain of `extends`: the id of a file's content, and a service


class Sources:
    """Reads each file once. Its methods raise LimitError if the files stand for too many values."""

    def __init__(self, shell: Mapping[str, str]) -> None:
        self.use = VariableUse()
        self._shell = shell
        self._overridden: dict[str, Path] = {}  # the env file whose value the shell replaces
        self.problems: list[Problem] = []  # those that belong to no value of the result
        self._parsed: dict[Path, list[yaml.Node] | SpecError] = {}
        self._base_files: dict[tuple[Path, int], Node] = {}  # by the path and the variables' id
        self._includes = 0

    def documents(self, path: Path, scope: Scope) -> list[Node]:
        """Return a file's documents as they were written; raises SpecError."""
        if path not in self._parsed:
            try:
                self._parsed[path] = nodes.parse(path)
            except SpecError as error:
                self._parsed[path] = error
        parsed = self._parsed[path]
        if isinstance(parsed, SpecError):
            raise parsed
        return [nodes.build(each, Place(str(path)), scope) for each in parsed]

    def combine(self, paths: Sequence[Path], scope: Scope, including: Sequence[str] = ()) -> Node:
        """Return the merged files; raises SpecError. `including` lists the files that led here."""
        result = Node({}, Place(str(paths[0])), scope)
        for path in paths:
            for content in self.documents(path, scope):
                content = forms.convert(forms.FILE, content)
                self.problems += content.problems
                if not content.is_left_out:
                    content = self._with_includes(content, (*including, os.path.realpath(path)))
                    result = merge(result, self._with_bases(content))
        return result

    def read_env_files(self, paths: Sequence[Path], outer: dict[str, str]) -> dict[str, str]:
        """Return `outer` with the variables that only the files have; raises SpecError."""
        variables: dict[str, str] = {}
        origins: dict[str, Path] = {}
        for path in paths:
            own = read_env_file(path, outer, self.problems, variables, self.use)
            self.use.env_files[path] = own
            variables |= own
            origins |= dict.fromkeys(own, path)
        for name, value in variables.items():
            if self._shell.get(name, value) != value:
                self._overridden[name] = origins[name]
        return variables | outer

    def override_notes(self) -> list[str]:
        """Return a sentence for each used variable that has another value in the shell."""
        return [
            f"The variable {name} comes from your shell, which overrides its value in {path}. "
            f"To use the file's value, run `unset {name}`."
            for name, path in sorted(self._overridden.items())
            if name in self.use.names
        ]

    # -- include

    def _with_includes(self, content: Node, including: Sequence[str]) -> Node:
        own = dict(content.value)
        listed = own.pop("include", None)
        if listed is None:
            return content
        problems = [problem for node in listed.walk() for problem in node.problems]
        self.problems += [problem._replace(path="include") for problem in problems]
        content = content.with_value(own)
        for entry in [] if problems else listed.value or []:
            try:
                if entry.get("path"):
                    content = merge(without_tags(self._included(entry, including)), content)
            except SpecError as error:
                self.problems += problems_at(entry, error, "include")
        return content

    def _included(self, entry: Node, including: Sequence[str]) -> Node:
        paths = [_file_at(each, "include") for each in entry.get("path") if not each.is_left_out]
        self._includes += len(paths)
        if self._includes > MAX_INCLUDES:
            raise document.LimitError(
                f"more than {MAX_INCLUDES} includes", "include each file once"
            )
        if not paths or any(os.path.realpath(path) in including for path in paths):
            raise _error(entry, "include", "the files include each other", "remove this item")
        if len(including) > MAX_LEVELS:
            raise document.LimitError(f"more than {MAX_LEVELS} levels of includes")
        own_directory = entry.child("project_directory")
        directory = _file_at(own_directory, "include") if own_directory else paths[0].parent
        env_files = [_file_at(each, "include") for each in entry.get("env_file", ())]
        env_file = env_files[-1] if env_files else directory / ".env"
        if not env_files and os.path.isfile(env_file):
            env_files = [env_file]
        variables = self.read_env_files(env_files, dict(entry.scope.variables))
        scope = replace(entry.scope, directory=directory, variables=variables, env_file=env_file)
        result = self.combine(paths, scope, including)
        return result.with_value({key: result.value[key] for key in result.value if key != "name"})

    # -- extends

    def _with_bases(self, content: Node) -> Node:
        services = content.child("services")
        if services is None:
            return content
        extended = {key: self._extended(content, key, ()) for key in services.value}
        return content.with_value(content.value | {"services": services.with_value(extended)})

    def _extended(self, content: Node, key: str, chain: tuple[Link, ...]) -> Node:
        """Return a service of a file, merged into its base. A failure is a problem of `extends`."""
        service: Node = content.get("services")[key]
        extends = service.child("extends")
        if extends is None or any(node.problems for node in extends.walk()):
            return service
        try:
            base = self._base(content, extends, (*chain, (id(content), key)))
        except SpecError as error:
            failed = extends._replace(value=None, problems=tuple(problems_at(extends, error, "")))
            return service.with_value(service.value | {"extends": failed})
        own = {name: inner for name, inner in service.value.items() if name != "extends"}
        merged = merge(without_tags(base), service._replace(value=own, tag=""), ("services", key))
        return merged._replace(tag=service.tag, place=service.place)

    def _base(self, content: Node, extends: Node, chain: tuple[Link, ...]) -> Node:
        key, file = extends.get("service"), extends.child("file")
        if file:
            content = self._base_file(_file_at(file, ""), file.scope)
        if (id(content), key) in chain:
            raise _error(extends, "", "the services extend each other", "remove one `extends`")
        if len(chain) > MAX_LEVELS:
            raise document.LimitError(f"more than {MAX_LEVELS} levels of `extends`")
        if key not in content.get("services", {}):
            message = f"extends {key}, which is not a service in {content.place.file}"
            raise _error(extends, "", message, "write `extends: {file: PATH, service: NAME}`")
        return self._extended(content, key, chain)

    def _base_file(self, path: Path, outer: Scope) -> Node:
        """Return a file that `extends` refers to. Its relative paths start at its own directory."""
        identity = (path, id(outer.variables))
        if identity not in self._base_files:
            scope = replace(outer, directory=path.parent)
            result = Node({}, Place(str(path)), scope)
            for content in self.documents(path, scope):
                result = merge(result, forms.convert(forms.FILE, content))
            self._base_files[identity] = result._replace(scope=scope)
        return self._base_files[identity]


def _file_at(node: Node, subject: str) -> Path:
    """Return the local file that a value refers to; raises SpecError."""
    if _REMOTE.match(node.text) or "\0" in node.text:
        raise _error(
            node, subject, "only local files can be read", "download it, and write its path"
        )
    return Path(os.path.normpath(values.local_path(node)))


def _error(node: Node, subject: str, message: str, hint: str) -> SpecError:
    return SpecError((node.place.problem(subject, message, hint),))


def problems_at(node: Node, error: SpecError, subject: str) -> list[Problem]:
    """Return an error's problems. One about a whole file is placed at the value that names it."""
    return [
        each if each.line else node.place.problem(subject, f"{each.file} {each.message}", each.hint)
        for each in error.problems
    ]
