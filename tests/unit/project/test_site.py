"""`make docs` gives no warning, and in a browser its site fits a phone and can be copied from."""

from __future__ import annotations

import functools
import http.server
import json
import os
import queue
import re
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.lab.rig import host
from tests.lab.rig.pages import DOCS

pytestmark = pytest.mark.full

# After a prompt: with its here-document, or with the lines that continue it.
COMMAND = re.compile(r"^\$ (.*<<END\n(?:.*\n)*?END|(?:.*\\\n)*.*)", re.MULTILINE)
BROWSER_FLAGS = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync"
)


def run(*words: str | Path) -> None:
    done = subprocess.run([sys.executable, "-m", *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """As `make docs` builds it."""
    site = tmp_path_factory.mktemp("site")
    run("pip", "install", "--quiet", "--requirement", DOCS / "requirements.txt")
    run("sphinx", "--quiet", "--fail-on-warning", "--keep-going", "--nitpicky", DOCS, site)
    return site


def browser() -> list[str]:
    """The command for Chromium, which root installs if it is missing."""
    is_root = os.geteuid() == 0
    if shutil.which("chromium") is None:
        if not is_root:
            pytest.skip("needs Chromium: sudo apt-get install chromium")  # only root can install it
        host.install("chromium")
    return ["chromium", *BROWSER_FLAGS.split(), *(["--no-sandbox"] if is_root else [])]


@pytest.fixture(scope="module")
def measured(site: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """By page, what tests/data/measure_site.html has found."""
    command = [*browser(), f"--user-data-dir={tmp_path_factory.mktemp('profile')}"]
    names = [str(page.relative_to(site)) for page in sorted(site.glob("**/*.html"))]
    pages = [name for name in names if (DOCS / name).with_suffix(".md").exists()]
    (site / "pages.json").write_text(json.dumps(pages))
    shutil.copy(DOCS.parent / "tests/data/measure_site.html", site)
    answers: queue.Queue[bytes] = queue.Queue()

    class Handler(http.server.SimpleHTTPRequestHandler):
        def do_POST(self) -> None:
            answers.put(self.rfile.read(int(self.headers["Content-Length"])))

    handler = functools.partial(Handler, directory=str(site))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        command.append(f"http://127.0.0.1:{server.server_port}/measure_site.html")
        with subprocess.Popen(command, start_new_session=True) as chromium:
            try:
                return dict(json.loads(answers.get(timeout=900)))
            finally:
                os.killpg(chromium.pid, signal.SIGKILL)
                server.shutdown()


def test_it_is_built_without_a_warning(site: Path) -> None:
    assert (site / "index.html").exists()


def test_nothing_is_wider_than_a_phone(measured: dict[str, Any]) -> None:
    assert {page["width"] for page in measured.values()} == {390}
    assert {name: page["cut"] for name, page in measured.items() if page["cut"]} == {}


def test_a_button_copies_commands_without_prompts_and_output(measured: dict[str, Any]) -> None:
    copies = [copy for page in measured.values() for copy in page["copies"]]
    assert len(copies) >= 30
    for copy in copies:
        commands = COMMAND.findall(copy["shown"])
        assert copy["copied"] == ("\n".join(commands) or copy["shown"].removesuffix("\n"))
