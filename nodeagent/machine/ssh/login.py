"""The notation for where to log in by SSH, `[USER@]HOST[:PORT]`, and the result of a command."""

from __future__ import annotations

import re
from typing import NamedTuple

from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass

DEFAULT_USER = "root"
# A bare IPv6 address has several colons and no port; with a port, it is in brackets.
_HOST_WITH_PORT = re.compile(r"(?:\[([^]]+)\]|([^:]+)):([0-9]{1,5})")


class Login(NamedTuple):
    """Where to log in, and as whom."""

    user: str
    host: str  # an address, a DNS name, or an alias of the user's SSH configuration
    port: int | None  # None: as in the user's SSH configuration, or else 22

    @classmethod
    def parse(cls, text: str) -> Login:
        """Split `[USER@]HOST[:PORT]`; without a user, it is root."""
        user, _, location = text.rpartition("@")
        with_port = _HOST_WITH_PORT.fullmatch(location)
        if with_port is None:
            return cls(user or DEFAULT_USER, location, None)
        return cls(user or DEFAULT_USER, with_port[1] or with_port[2], int(with_port[3]))

    @property
    def destination(self) -> str:
        return f"{self.user}@{self.host}"

    @property
    def port_option(self) -> tuple[str, ...]:
        return () if self.port is None else ("-p", str(self.port))

    @property
    def url(self) -> str:
        """The login as Docker's client takes it, in DOCKER_HOST or a context."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        port = "" if self.port is None else f":{self.port}"
        return f"ssh://{self.user}@{host}{port}"

    def command_line(self, as_root: str = "") -> str:
        """Return the ssh command line for logging in, or for running `as_root` there as root."""
        login = ("ssh", *self.port_option, self.destination)
        if not as_root:
            return shell_command(*login)
        sudo = [] if self.user == DEFAULT_USER else ["sudo"]
        # ssh joins the words with spaces again, for the machine's shell.
        return shell_command(*login, *sudo, *as_root.split(" "))


@frozen_dataclass
class RemoteResult:
    """The result of a command on another machine. That machine may have printed anything."""

    exit_code: int
    output: str
    errors: str

    @property
    def last_line(self) -> str:
        """The last line of its standard error, or else of its output: usually why it failed."""
        lines = (self.errors.strip() or self.output.strip()).splitlines()
        return lines[-1] if lines else f"exit status {self.exit_code}"
