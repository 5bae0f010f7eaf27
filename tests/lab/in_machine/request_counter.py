"""Runs `nodeagent run` inside a machine and notes what it asks of others. Not part of the program.

From its start on, `/run/driver/asked` gets one line for every request (`consul GET /v1/…`,
`engine GET /…`, `system-engine …`), for every program it starts (`program systemctl show …`) and
for every sleep of a fixed length (`sleep 0.5`; Python reports these from 3.13 on).

agent_load.py has agents run by this module, and reads the file.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

from nodeagent import cli
from nodeagent.core import paths

ASKED = Path("/run/driver/asked")
#: By the address or socket of a request: whom it asks.
SERVERS = {
    "127.0.0.1:8500": "consul",
    str(paths.ENGINE_SOCKET): "engine",
    str(paths.SYSTEM_ENGINE_SOCKET): "system-engine",
}
#: Python's `subprocess` sleeps for up to this time when it waits for a program's end.
SUBPROCESS_S = 0.05
REQUEST = re.compile(rb"([A-Z]+) (\S+) HTTP/1\.1\r\n")


def main() -> int:
    file = os.open(ASKED, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def note(event: str, args: tuple[Any, ...]) -> None:
        """Write a line for an audit event: https://docs.python.org/3/library/audit_events.html"""
        if event == "http.client.send":
            connection, data = args
            request = REQUEST.match(data) if isinstance(data, bytes) else None
            if request is None:
                return  # this is the body of a request
            address = getattr(connection, "unix_socket", f"{connection.host}:{connection.port}")
            server = SERVERS.get(address, address)
            line = f"{server} {request[1].decode()} {request[2].decode()}"
        elif event == "subprocess.Popen":
            line = f"program {' '.join(' '.join(map(str, args[1])).split())}"
        elif event == "time.sleep" and args[0] > SUBPROCESS_S:
            line = f"sleep {args[0]}"
        else:
            return
        os.write(file, f"{line}\n".encode())

    sys.addaudithook(note)
    return cli.main(["run"])


if __name__ == "__main__":
    sys.exit(main())
