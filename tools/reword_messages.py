"""Checks that rewording messages changes no behaviour: `reword_messages.py SEED COUNT PYTEST_ARGS`.

In a copy of the tree, COUNT random messages get other words, and the tests run. Those that fail run
again with the old and the new words, ignoring their assertions. Unless the program takes the same
branches both times, either it or the test acts on the words, and the exit code is 1.
"""

import ast
import codecs
import json
import os
import random
import re
import shutil
import subprocess  # noqa: TID251  a tool, outside the program
import sys
import tempfile
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TAKES_MESSAGE = re.compile(r"\w+Error|advise|block|wait|done|say|failure|warning|note|Finding")
WORD = re.compile(r"(?<!\S)[A-Za-z]+(?=[,;:.]?(\s|$))")


def sentences(node: ast.AST) -> list[ast.Constant]:
    if isinstance(node, ast.Constant):
        return [node] if re.search(r"[a-z]+ [a-z]+ [a-z]+", str(node.value)) else []
    if isinstance(node, ast.JoinedStr | ast.BinOp | ast.IfExp | ast.keyword | ast.Tuple):
        return [text for child in ast.iter_child_nodes(node) for text in sentences(child)]
    return []


def reword(old: Path, new: Path, seed: int, count: int) -> None:
    files = sorted(path.relative_to(old) for path in old.glob("nodeagent/**/*.py"))
    modules = {file: ast.parse((old / file).read_text()) for file in files}
    messages = []
    for file, module in modules.items():
        for call in (node for node in ast.walk(module) if isinstance(node, ast.Call)):
            if TAKES_MESSAGE.fullmatch(ast.unparse(call.func).rpartition(".")[2]):
                messages += [(file, it) for it in sentences(ast.Tuple(call.args + call.keywords))]
    chosen = random.Random(seed).sample(messages, min(count, len(messages)))
    for file, _ in chosen:  # so that both trees have the same layout
        (old / file).write_text(ast.unparse(modules[file]))
    for file, text in chosen:
        print(f"{file}:{text.lineno}: {text.value!r}", flush=True)
        text.value = WORD.sub(lambda word: codecs.encode(word[0], "rot13"), str(text.value))
        (new / file).write_text(ast.unparse(modules[file]))


class WithoutChecks(ast.NodeTransformer):
    def visit_Assert(self, node: ast.Assert) -> ast.Expr:
        return ast.Expr(node.test)

    def visit_keyword(self, node: ast.keyword) -> ast.keyword:
        return ast.keyword("match", ast.Constant(None)) if node.arg == "match" else node


def run_tests(tree: Path, *arguments: str) -> dict[str, dict]:
    """Return what tests/record_branches.py has recorded, by the id of the test."""
    command = [sys.executable, "-m", "pytest", "-ptests.record_branches", "--tb=short", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(tree)}
    run = subprocess.run(command, cwd=tree, env=environment, capture_output=True, check=False)
    if run.returncode not in (0, 1):
        sys.exit((run.stdout + run.stderr).decode())
    lines = (tree / "results.jsonl").read_text().splitlines()
    return dict(map(json.loads, lines))  # noqa: TID251  our own plug-in wrote them


def main(old: Path, new: Path, seed: str, count: str, *arguments: str) -> bool:
    for tree in (old, new):
        shutil.copytree(ROOT, tree, symlinks=True, ignore=shutil.ignore_patterns(".venv", "*.pyc"))
    reword(old, new, int(seed), int(count))
    results = run_tests(new, *arguments)
    failed = sorted(test for test in results if results[test]["failure"])
    kinds = Counter(passed=len(results) - len(failed), golden=0, quote=0, behaviour=0)
    if failed:
        unchanged = run_tests(old, "-n0", *failed)
        for file in old.glob("tests/**/*.py"):
            file.write_text(ast.unparse(WithoutChecks().visit(ast.parse(file.read_text()))))
            shutil.copy(file, new / file.relative_to(old))
        before, after = run_tests(old, "-n0", *failed), run_tests(new, "-n0", *failed)
    for test in failed:
        differing = sorted(set(before[test]["branches"]) ^ set(after[test]["branches"]))
        kind = "behaviour" if differing else results[test]["failure"]
        if unchanged[test]["failure"]:
            kind = "fails anyway"
        kinds[kind] += 1
        print(f"{kind}: {test}", *differing[:2])
    print(", ".join(f"{kind}: {number}" for kind, number in kinds.items()))
    return kinds["behaviour"] > 0


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        sys.exit(main(Path(directory, "old"), Path(directory, "new"), *sys.argv[1:]))
