"""The parser of the whole command line, and the text of `nodeagent --help`."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module

from nodeagent import __build__, __version__
from nodeagent.commands.verb_parser import Parser
from nodeagent.commands.verbs import FORMER_NAMES, GROUPS, PUBLIC_VERBS, VERBS

USAGE = "nodeagent [-v] VERB ..."
SUMMARY = "Creates and manages a Docker Swarm cluster, with Consul, on Linux machines."
INTRODUCTION = """\
Begin with `nodeagent bootstrap demo machines.txt`, which creates the directory
demo/. The verbs that change or look at a cluster take that directory and work
over SSH, as in `nodeagent status demo`."""
OPTIONS = """\
options:
  -h, --help     show this help; after a verb, its options and an example
  -v, --verbose  log more; before or after the verb
  --version      show the version of nodeagent"""
EXIT_CODES = """\
    0  done, or ready
    1  a bug in nodeagent
    2  the command line is wrong
    3  blocked or refused, or diagnose found a fault: you have to act
    4  diagnose found no fault, but has a warning
    5  diagnose found nothing, but could not check all (without root, say)
    6  not ready yet, or something outside failed; trying again may help
   77  needs root
   78  the spec or the secrets are wrong
  130  interrupted by Ctrl-C"""


class _MainParser(Parser):
    """Lists the verbs from their table, since argparse has no groups for them."""

    def format_help(self) -> str:
        sections = [f"usage: {USAGE}", SUMMARY, INTRODUCTION]
        for title, verbs in GROUPS.items():
            lines = [f"  {name:<13} {verb.about}" for name, verb in verbs.items()]
            sections.append("\n".join((f"{title}:", *lines)))
        sections += [OPTIONS, f"exit codes:\n{EXIT_CODES}"]
        return "\n\n".join(sections) + "\n"

    def verb_names(self) -> Sequence[str]:
        return list(PUBLIC_VERBS)


def make_parser(argv: Sequence[str] | None = None) -> Parser:
    """Return the parser of the whole command line; with `argv`, only of the verb that it names."""
    parser = _MainParser(prog="nodeagent", usage=USAGE, description=SUMMARY)
    parser.add_argument(
        "--version", action="version", version=version_line(), help=VERBS["version"].about
    )
    parser.add_argument("-v", "--verbose", action="store_true", help="log more")
    verbs = parser.add_subparsers(
        title="verbs", dest="verb", metavar="VERB", prog="nodeagent", parser_class=Parser
    )
    names = list(VERBS) if argv is None else [word for word in argv if _is_operand(word)][:1]
    for name in names:
        if name in VERBS and name not in verbs.choices:  # a module may add several verbs
            import_module(f"nodeagent.commands.{VERBS[name].module}").add_to(verbs)
    return parser


def with_current_verb(argv: Sequence[str]) -> Sequence[str]:
    """Replace a former name of the verb, which is the first non-option, with its current name."""
    for position, word in enumerate(argv):
        if _is_operand(word):
            return [*argv[:position], FORMER_NAMES.get(word, word), *argv[position + 1 :]]
    return argv


def _is_operand(word: str) -> bool:
    return not word.startswith("-")


def version_line() -> str:
    """Return what `version` and `--version` print."""
    build = f" (build {__build__})" if __build__ else ""
    return f"nodeagent {__version__}{build}"
