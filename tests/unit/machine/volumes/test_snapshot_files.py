"""What is sent if restic's archive and its listing differ. The campaign has the real restic."""

from __future__ import annotations

import json
import os
from tarfile import DIRTYPE

import pytest

from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.volumes.download_stream import DownloadHeader, receive
from nodeagent.machine.volumes.restic import Restic
from nodeagent.machine.volumes.restic_process import ResticOutcome
from nodeagent.machine.volumes.snapshot_files import find_part, send_archive
from tests.unit.machine.volumes.test_download_stream import archive_of, member

KINDS = {"/_data": "dir", "/_data/a": "dir", "/_data/a/file": "file", "/_data/pipe": "fifo"}
MEMBERS = (member("_data/a", DIRTYPE), member("_data/a/file"), member("_data/pipe"))


def download(directory, path, dump, exit_code=0):
    def run(call, output):
        _, _, command, *_, asked, option = call.command
        assert option == "--no-lock"
        if command == "dump":
            output.write(dump)
            return ResticOutcome(exit_code, "Fatal: it is damaged")
        paths = [each for each in KINDS if each.startswith(asked)][: 1 if asked == "/" else None]
        for each in paths:
            entry = {"path": each, "type": KINDS[each], "size": 9 * (KINDS[each] == "file")}
            output.write(json.dumps(entry).encode() + b"\n")
        return ResticOutcome(0, "")

    def send(output):
        part = find_part(Restic("/away", Secret(""), run_process=run), "id", path)
        DownloadHeader({"copy": part.size}).write(output)
        send_archive({"copy": part}, output)
        return 0

    receive(send, directory, lambda _line: None, is_plan=False)


def test_a_pipe_does_not_arrive_as_a_file(tmp_path):
    download(tmp_path, "", archive_of(*MEMBERS))
    assert os.listdir(tmp_path / "copy") == ["a"]
    assert (tmp_path / "copy/a/file").read_text() == "backed up"


@pytest.mark.parametrize(
    ("path", "dump", "exit_code", "message"),
    [
        pytest.param("", archive_of(MEMBERS[0]), 0, "left out files", id="a short archive"),
        pytest.param("", archive_of(*MEMBERS)[:1028], 1, "it is damaged", id="a broken archive"),
        pytest.param("", archive_of(*MEMBERS), 1, "it is damaged", id="a late error"),
        pytest.param("a/file", b"backed", 0, "unexpected end", id="a short file"),
        pytest.param("a/file", b"backed", 1, "it is damaged", id="a broken file"),
    ],
)
def test_an_incomplete_dump_is_an_error(tmp_path, path, dump, exit_code, message):
    with pytest.raises(HostError, match=message):
        download(tmp_path, path, dump, exit_code)
    assert not os.listdir(tmp_path)
