"""The verbs `validate` and `schema`: check a spec, and print its JSON Schema.

Both work on any machine and without root. `validate` reads a file as strictly as the verbs that
make new machines (`spec_argument.py`), so what it accepts, they accept.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.commands.shared_parser import add_verb
from nodeagent.errors import Exit, Problem, SpecError

if TYPE_CHECKING:
    from nodeagent.spec.spec import Cluster


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "validate",
        run_validate,
        example="nodeagent validate node.yaml",
    )
    parser.add_argument(
        "file",
        type=Path,
        metavar="FILE",
        nargs="?",
        default=paths.SPEC,
        help=f"default {paths.SPEC}; - for stdin",
    )
    parser.add_argument("--cluster", action="store_true", help="a cluster file: it has no role")
    parser.add_argument("--json", action="store_true", help="print the spec as read")
    parser.add_argument(
        "--try",
        action="store_true",
        dest="must_try_files",
        help="also fetch what it names by URL, and compare the digests",
    )
    add_verb(
        verbs,
        "schema",
        run_schema,
        example="nodeagent schema > node.schema.json",
    )


def run_validate(arguments: argparse.Namespace) -> int:
    """Return 0 when the spec is valid; raises SpecError, with every problem, when it is not."""
    from nodeagent.commands import spec_argument
    from nodeagent.machine.adapters import input_file
    from nodeagent.spec import spec

    kind = spec.Cluster if arguments.cluster else spec.Spec
    loaded_spec = spec_argument.load(arguments.file, kind)
    file_name = input_file.display_name(arguments.file)
    if arguments.must_try_files:
        verify_file_digests(loaded_spec, file_name)
    if arguments.json:
        print(json.dumps(spec.dump(loaded_spec), indent=2))
    else:
        print(f"{file_name}: valid")
    return Exit.OK


def verify_file_digests(cluster: Cluster, file_name: str) -> None:
    """Fetch every file that the spec names, and print its digest on standard error.

    Raises SpecError where the spec has another digest, and HostError where a file cannot be had.
    """
    from nodeagent.commands import spec_argument
    from nodeagent.machine.adapters.http_download import WebFetcher

    problems = []
    for file in spec_argument.named_files(cluster):
        if file.location is None:
            continue
        digest = WebFetcher().digest(file.location)
        print(f"{file.location}: its sha256 is {digest}", file=sys.stderr)
        if file.sha256 not in (None, digest):
            path = f"{file.section}.sha256"
            message = f"is {file.sha256}, and that of {file.location} is {digest}"
            problems.append(Problem(file_name, None, path, message, "correct one of them"))
    if problems:
        raise SpecError(tuple(problems))


def run_schema(_arguments: argparse.Namespace) -> int:
    """Print the schema, with which editors check and complete a node.yaml."""
    from nodeagent.spec import json_schema

    print(json.dumps(json_schema.json_schema(), indent=2))
    return Exit.OK
