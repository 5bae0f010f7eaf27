"""What the pages say is so: links lead somewhere, commands parse, examples validate."""

from __future__ import annotations

import ast
import contextlib
import functools
import io
import itertools
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml
from markdown_it import MarkdownIt
from markdown_it.token import Token

from nodeagent import cli
from nodeagent.commands import relay
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster
from tests.lab.rig import pages, releases
from tools import reference

PROJECT = Path(__file__).parents[3]
LAB_FOLDERS = ("tests/lab", "tests/journeys", "tests/campaigns")
PAGES = {
    str(path.relative_to(PROJECT)): path.read_text("utf-8")
    for path in (*PROJECT.glob("*.md"), *PROJECT.glob("[c-d]*/*.md"), *PROJECT.glob("tests/*/*.md"))
}
parser = functools.cache(cli.make_parser)
MARKDOWN = MarkdownIt().enable("table")
BASE = {"cluster": "demo", "servers": 3, "address": "eth1", "join": ["10.10.0.11"]}


@functools.cache
def blocks(text: str) -> list[Token]:
    return MARKDOWN.parse(text)


def tokens(text: str) -> Iterator[Token]:
    for token in blocks(text):
        yield token
        yield from token.children or ()


def anchors(text: str) -> set[str]:
    found = itertools.pairwise(blocks(text))
    titles = [after.content for before, after in found if before.type == "heading_open"]
    return set(map(pages.anchor_of, titles))


@pytest.mark.parametrize("page", PAGES)
def test_links_lead_somewhere(page: str) -> None:
    for token in tokens(PAGES[page]):
        target = str(token.attrs.get("href") or token.attrs.get("src") or "")
        if not target or re.match(r"https?://", target):
            continue
        path, _, anchor = target.partition("#")
        there = (PROJECT / page).parent / path if path else PROJECT / page
        assert there.exists(), target
        if anchor:
            assert anchor in anchors(there.read_text("utf-8")), target


def fences(*languages: str, manual: dict[str, str] = PAGES) -> list[tuple[str, str]]:
    """Each piece of code in one of these languages, with the page it stands on."""
    return [
        (page, token.content)
        for page, text in manual.items()
        for token in tokens(text)
        if token.type == "fence" and token.info in languages
    ]


def shell_commands(manual: dict[str, str] = PAGES) -> list[tuple[str, str]]:
    """What is given to nodeagent, in code that people copy and between backquotes."""
    found = [
        (page, command.text.replace("\\\n", ""))
        for page, code in fences("console", "sh", manual=manual)
        for command in pages.commands(code)
    ]
    found += [
        (page, token.content)
        for page, text in manual.items()
        for token in tokens(text)
        if token.type == "code_inline"
    ]
    calls = r"(?:^|;|&&|sudo )\s*(?:nodeagent|python3 nodeagent\S+\.pyz) ([^;&|>\n]*)"
    return [(page, call) for page, code in found for call in re.findall(calls, code, re.MULTILINE)]


def test_commands_are_found() -> None:
    verbs = {call.split()[0] for _, call in shell_commands()}
    assert len(verbs) >= 15, verbs


@pytest.fixture
def usage_error(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    """Return a function that gives the parser's error for a command line, or ""."""
    monkeypatch.setattr(relay, "is_cluster_directory", lambda path: path == Path("demo"))

    def parse(call: str) -> str:
        said = io.StringIO()
        words = shlex.split(call.replace("COMMAND", "status"), comments=True)
        if relayed := relay.find_relay(words):
            words = relayed.words
        with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            try:
                parser().parse_args(words)
            except SystemExit as ended:  # also of --help
                # Text may name a command without all that it needs.
                if ended.code and "arguments are required" not in said.getvalue():
                    return said.getvalue()
        return ""

    return parse


@pytest.mark.parametrize(("page", "call"), sorted(set(shell_commands())))
def test_every_command_is_one(page: str, call: str, usage_error: Callable[[str], str]) -> None:
    assert not usage_error(call), page


#: The first lines of examples in YAML that are not specs.
OTHER_YAML = (
    *("# hello.yaml\n", "# stack.yaml\n", "# migrate.yaml\n", "# blog.yaml\n"),
    *("# inventory.yaml\n", "#cloud-config\n", "# .github/workflows/", "# more.yaml\n"),
    *("# compose.yaml\n", "# staging.yaml\n", "# https.yaml\n"),
)


@pytest.mark.parametrize(
    ("page", "example"), [each for each in fences("yaml") if not each[1].startswith(OTHER_YAML)]
)
def test_every_example_of_a_spec_is_valid(page: str, example: str) -> None:
    """Also a part of one: it stands in an otherwise good file."""
    keys = yaml.safe_load(example)
    rest = [yaml.safe_dump({key: BASE[key]}) for key in BASE.keys() - keys]
    spec.parse("".join((example, *rest)), page, spec.Spec if "role" in keys else Cluster)


@pytest.mark.full
def test_the_last_releases_commands_and_specs_are_valid(usage_error: Callable[[str], str]) -> None:
    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=PROJECT, text=True)

    files = git("ls-tree", "-r", "--name-only", releases.LAST, "README.md", "docs").split()
    manual = {name: git("show", f"{releases.LAST}:{name}") for name in files if name[-3:] == ".md"}
    calls = {call for _, call in shell_commands(manual)}
    assert len(calls) > 100
    assert list(filter(usage_error, calls)) == []
    for page, example in fences("yaml", manual=manual):
        if not example.startswith((*OTHER_YAML, "# stopped.yaml\n")):
            test_every_example_of_a_spec_is_valid(page, example)


LISTS = [
    *(code for page, code in fences("text", "ini", "yaml", "json") if page == "docs/create.md"),
    *(code for _, code in fences("text") if code.startswith(("# machines.txt\n", "NAME "))),
]


@pytest.mark.parametrize("example", sorted(set(LISTS)), ids=lambda text: text.partition("\n")[0])
def test_every_example_of_a_list_of_machines_is_valid(example: str, tmp_path: Path) -> None:
    (tmp_path / "list").write_text(example)
    assert cli.main(["validate", "--machines", str(tmp_path / "list")]) == 0


def test_the_firewalls_at_digitalocean_open_the_production_examples_ports() -> None:
    example = PROJECT / "examples/production"
    public = yaml.safe_load((example / "cluster.yaml").read_text("utf-8"))["ports"]["public"]
    needed = {("tcp", "22"), *(("tcp", str(port)) for port in public)}
    for service in yaml.safe_load((example / "stack.yaml").read_text("utf-8"))["services"].values():
        for port in service.get("ports", ()):
            if port["published"] in public:
                needed.add((port.get("protocol", "tcp"), str(port["published"])))
    inbound = pages.printed("providers.md", "firewall create").partition("--outbound-rules")[0]
    assert set(re.findall(r"protocol:(\w+),ports:(\w+),address:0\.0\.0\.0/0", inbound)) == needed
    terraform = (PROJECT / "terraform/digitalocean.tf").read_text("utf-8")
    [rules] = re.findall(r'for_each = (\[\["tcp", "22"\].*\])', terraform)
    assert set(map(tuple, ast.literal_eval(rules))) == needed


def test_each_release_begins_with_at_most_five_steps() -> None:
    *later, _first = re.split(r"\n## .*\n\n", PAGES["CHANGELOG.md"])[1:]
    for release in later:
        assert release.startswith("### Upgrading\n\n1. ")
        assert "\n6. " not in release


def test_every_page_is_in_the_sites_navigation() -> None:
    listed = {name for _, code in fences("{toctree}") for name in code.splitlines()}
    names = {page.stem for page in pages.DOCS.glob("*.md")}
    assert names - listed == {"index"}
    assert names - set(re.findall(r"docs/([\w-]+)\.md", PAGES["README.md"])) == {"index"}


@pytest.mark.parametrize("name", reference.PAGES)
def test_what_is_made_from_the_program_is_current(name: str) -> None:
    assert PAGES[f"docs/{name}"] == reference.page(name), "run `make reference`"


def printed_calls() -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """The page, the words and what is replaced, of each `printed` whose words are written out."""
    for path in sorted(
        path for folder in LAB_FOLDERS for path in PROJECT.glob(f"{folder}/**/*.py")
    ):
        text = path.read_text("utf-8")
        if "printed(" not in text:
            continue
        tree = ast.parse(text)
        constants = {
            ast.unparse(node.targets[0]): node.value
            for node in tree.body
            if isinstance(node, ast.Assign)
        }
        for node in ast.walk(tree):
            if not isinstance(node, ast.Call):
                continue
            if ast.unparse(node.func) not in ("printed", "pages.printed"):
                continue
            page, words, *changes = (constants.get(ast.unparse(each), each) for each in node.args)
            if isinstance(page, ast.Constant) and isinstance(words, ast.Constant):
                keys = changes[0].keys if changes and isinstance(changes[0], ast.Dict) else []
                replaced = tuple(str(key.value) for key in keys if isinstance(key, ast.Constant))
                yield str(page.value), str(words.value), replaced


PRINTED = sorted(set(printed_calls()))


def test_calls_of_printed_are_found() -> None:
    assert len(PRINTED) >= 20


@pytest.mark.parametrize(("page", "words", "replaced"), PRINTED)
def test_what_the_lab_types_stands_once(page: str, words: str, replaced: tuple[str, ...]) -> None:
    """The lab would tell only after hours that a page has lost it."""
    assert words in pages.printed(page, words, {old: old for old in replaced})


def test_the_pages_that_the_code_refers_to_exist() -> None:
    grep = ["git", "grep", "-hoE", r"(^|[^/])docs/[a-z/-]+\.md(#[a-z0-9-]+)?", "--", "*.py"]
    listed = subprocess.check_output([*grep, ":!tests/contract"], cwd=PROJECT, text=True)
    named = set(re.findall(r"docs/(.*)", listed))
    assert len(named) > 30
    assert all(map(pages.text_of, named))


@pytest.mark.parametrize(
    ("label", "listed", "not_listed"),
    [
        ("On your computer only", {"ssh", "exec", "reboot", "bootstrap"}, {"status"}),
        ("On your computer or on a node", {"restore", "recover", "move", "pause"}, {"ssh"}),
        ("On a node only", {"apply", "reset"}, {"user-data", "restore"}),
        ("`--plan`", {"move", "reboot", "restore"}, {"drain"}),
        ("`--yes`", {"remove", "reboot", "secrets forget"}, {"push"}),
    ],
)
def test_the_reference_lists_the_commands_by_place_and_option(
    label: str, listed: set[str], not_listed: set[str]
) -> None:
    [row] = [
        line for line in PAGES["docs/commands.md"].splitlines() if line.startswith(f"| {label}")
    ]
    commands = set(re.findall("`([^`]+)`", row))
    assert listed <= commands
    assert not not_listed & commands
