"""Droplets: virtual machines with a kernel, a GRUB and a metadata service of their own.

    with Lab() as lab:
        one = Region(lab).droplet("one", address="10.10.0.11", user_data="#cloud-config\\n…")
        one.boot()
        one.wait_cloud_init()
        print(one.sh("docker info"))

They are for what a machine in systemd-nspawn cannot show, and take a minute to boot, not seconds.
`Region` adds to a lab what droplets have around them: a public network, and the metadata service
(metadata.py) from which cloud-init gets their addresses and user-data. A `Droplet` is a QEMU on a
disk from disk.py, kept on over its reboots by qemu.py. Commands reach it through QEMU's guest
agent, so that they need no network.

All that is made here belongs to the lab: `Lab.down` removes it, also after a killed process.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import secrets
import shlex
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, TypeVar

from nodeagent.core import paths
from tests.lab.rig import disk, host, metadata, qemu
from tests.lab.rig.host import LabError, Process, Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab
from tests.lab.rig.machine import ENVIRONMENT

T = TypeVar("T")

#: The smallest droplet on which Docker is of use.
MEMORY_MIB = 1024

PUBLIC_BRIDGE = "br-public"
PUBLIC = "203.0.113"  # the beginning of public addresses: a network that nobody has (RFC 5737)

#: The time-out of most waits. Emulation is slow, and slower still on a busy box.
TIMEOUT_S = 1200

#: What the provider gives all droplets of a region beside their own user-data.
VENDOR_DATA = """\
Content-Type: multipart/mixed; boundary="==="
MIME-Version: 1.0

--===
MIME-Version: 1.0
Content-Type: text/cloud-config; charset="us-ascii"
Content-Transfer-Encoding: 7bit
Content-Disposition: attachment; filename="cloud-config"

#cloud-config
disable_root: false
manage_etc_hosts: true

--===--
"""


class Region:
    """A public network for droplets beside the lab's own one, which is their private network."""

    def __init__(self, lab: Lab) -> None:
        """Make the network and start the metadata service, unless this lab has them."""
        self.lab = lab
        host.prepare(packages=host.DROPLET_PACKAGES)
        if lab.has_port(PUBLIC_BRIDGE):
            return
        add_bridge = ("ip", "link", "add", PUBLIC_BRIDGE, "type", "bridge")
        lab.run(*add_bridge, "stp_state", "0", "forward_delay", "0")
        lab.run("ip", "link", "set", PUBLIC_BRIDGE, "address", "02:ff:00:00:00:02")  # see lab.py
        # A droplet without an address yet asks the metadata service from a link-local one.
        for address in (f"{PUBLIC}.1/24", f"{metadata.ADDRESS}/16"):
            lab.run("ip", "address", "add", address, "dev", PUBLIC_BRIDGE)
        lab.run("ip", "link", "set", PUBLIC_BRIDGE, "up")
        lab.machines_dir.mkdir(exist_ok=True)
        metadata.serve(lab)

    def droplet(
        self,
        name: str,
        *,
        address: str,
        user_data: str = "",
        image: Path | None = None,
        memory_mib: int = MEMORY_MIB,
        keys: Sequence[str] = (),
    ) -> Droplet:
        """Make a droplet and return it switched off; `address` is its private one.

        `image` is a directory made by disk.py, and else that of Debian 13.
        The owners of these public `keys` can log in by SSH.
        """
        image = image or disk.debian()
        droplet = Droplet(lab=self.lab, name=name, image=image, memory_mib=memory_mib)
        droplet.directory.mkdir(parents=True)
        with contextlib.ExitStack() as undo:
            undo.callback(droplet.destroy)
            disk.overlay(image, droplet.disk)
            droplet.describe(address, user_data, keys)
            for port in droplet.ports:
                self.lab.run("ip", "tuntap", "add", port, "mode", "tap")
            for port, bridge in zip(droplet.ports, (PUBLIC_BRIDGE, BRIDGE), strict=True):
                self.lab.run("ip", "link", "set", port, "master", bridge, "up")
            undo.pop_all()
        return droplet


class Droplet:
    """One virtual machine, made by `Region.droplet`.

    What fails or takes too long raises `LabError`, mostly with the end of the console in it.
    """

    def __init__(self, *, lab: Lab, name: str, image: Path, memory_mib: int) -> None:
        self.lab = lab
        self.name = name
        self.image = image
        self.memory_mib = memory_mib
        self.directory = lab.machines_dir / name
        self.disk = self.directory / "disk"
        #: Its network interfaces on the box's side, the public one first.
        self.ports = (f"vp-{name}", f"vb-{name}")
        self.console_log = lab.logs_dir / f"{name}.console"
        #: The output of `qemu.keep_on`: a line for each boot, and one for its end.
        self.power_log = lab.logs_dir / f"{name}.power"
        #: The socket of the guest agent.
        self._agent = self.directory / "agent"
        self._process_file = self.directory / "process.json"

    def __repr__(self) -> str:
        return f"Droplet({self.name!r})"

    def describe(self, address: str, user_data: str, keys: Sequence[str] = ()) -> None:
        """Write the document that the metadata service has for it, with a new droplet id.

        `address` is the private one; the public one ends with the same number.
        """
        droplet_id = 10**8 + secrets.randbelow(9 * 10**8)  # nine digits, as today's have
        mac_end = droplet_id.to_bytes(4, "big").hex(":")
        public_interface = {
            "ipv4": {
                "ip_address": f"{PUBLIC}.{address.rpartition('.')[2]}",
                "netmask": "255.255.255.0",
                "gateway": f"{PUBLIC}.1",
            },
            "mac": f"02:00:{mac_end}",
            "type": "public",
        }
        private_interface = {
            "ipv4": {"ip_address": address, "netmask": "255.255.0.0", "gateway": GATEWAY},
            "mac": f"02:01:{mac_end}",
            "type": "private",
        }
        no_address = {"ipv4": {"active": False}}
        document = {
            "droplet_id": droplet_id,
            "hostname": self.name,
            "user_data": user_data,
            "vendor_data": VENDOR_DATA,
            "public_keys": list(keys),
            "region": "lab1",
            "interfaces": {"public": [public_interface], "private": [private_interface]},
            "floating_ip": no_address,
            "reserved_ip": no_address,
            "dns": {"nameservers": [GATEWAY]},
            "tags": None,
            "features": {"dhcp_enabled": False},
        }
        host.write_atomically(self.directory / "metadata.json", json.dumps(document))

    @property
    def metadata(self) -> dict[str, Any]:
        """The document that the metadata service has for it."""
        return dict(json.loads((self.directory / "metadata.json").read_text("utf-8")))

    # -- switching it on and off

    @property
    def running(self) -> bool:
        """Whether it is switched on, which it also is during a reboot."""
        supervisor = Process.load(self._process_file)
        return supervisor is not None and supervisor.alive

    @property
    def boots(self) -> int:
        """How often it has started since it was switched on: 1, and one more for each reboot."""
        return len(re.findall("^boot ", self.power_log.read_text("utf-8"), re.MULTILINE))

    def boot(self) -> None:
        """Switch it on and return at once; `LabError` if it is on already."""
        if self.running:
            raise LabError(f"{self.name} is running already")
        self.power_log.write_text("")
        supervisor = host.spawn(
            *("nsenter", f"--net={self.lab.netns_path}", "--"),
            *(sys.executable, "-m", "tests.lab.rig.qemu", *self._qemu()),
            log=self.power_log,
            groups=self.lab.make_service_groups(),
        )
        supervisor.save(self._process_file)

    def _qemu(self) -> list[str]:
        """The command line of its QEMU."""
        console = f"file,id=console,path={self.console_log},append=on"
        agent = f"socket,id=agent,path={self._agent},server=on,wait=off"
        document = self.metadata
        command = [
            *disk.machine_for(self.image, self.memory_mib),
            *qemu.disk(self.disk, "qcow2"),
            "-smbios",
            f"type=1,manufacturer=DigitalOcean,product=Droplet,serial={document['droplet_id']}",
            *("-device", "virtio-rng-pci"),
            *("-chardev", console, "-serial", "chardev:console"),
            *("-device", "virtio-serial", "-chardev", agent),
            *("-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0"),
        ]
        for port, kind in zip(self.ports, ("public", "private"), strict=True):
            mac = document["interfaces"][kind][0]["mac"]
            command += ["-netdev", f"tap,id={kind},ifname={port},script=no,downscript=no"]
            command += ["-device", f"virtio-net-pci,netdev={kind},mac={mac},romfile="]
        return command

    def wait_cloud_init(self, timeout_s: float = TIMEOUT_S) -> Mapping[str, Any]:
        """Wait until cloud-init is done with this boot; returns `v1` of its result.json."""

        def result() -> Mapping[str, Any] | Waiting:
            text = self.try_read("/run/cloud-init/result.json")
            return text if isinstance(text, Waiting) else dict(json.loads(text)["v1"])

        return self.wait(result, "cloud-init's end", timeout_s)

    def wait_file(self, path: str) -> str:
        """Wait until a file is there and not empty; returns its first 64 KiB."""
        return self.wait(lambda: self.try_read(path), path)

    def reboot(self) -> None:
        """Reboot it cleanly; returns when the next boot has begun (then `wait_cloud_init`)."""
        earlier_boots = self.boots
        self._shut_down("reboot")
        self.wait_boot(earlier_boots + 1)

    def wait_boot(self, number: int, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until `boots` is this number; raises `LabError` if it goes off meanwhile."""

        def booted() -> bool:
            if not self.running:
                raise LabError(f"{self.name} went off")
            return self.boots >= number

        self.wait(booted, f"boot {number}", timeout_s)

    def power_off(self, timeout_s: float = TIMEOUT_S) -> None:
        """Shut it down cleanly, as by the power button; returns when it is off. Its disk stays."""
        self._shut_down("poweroff")
        wait_until(lambda: not self.running, timeout_s, f"the power-off of {self.name}")

    def _shut_down(self, verb: str) -> None:
        # The guest agent may be gone before it has told how the command ended.
        with contextlib.suppress(LabError):
            self.run("systemctl", "--no-block", verb)

    def kill(self) -> None:
        """Cut its power: what was not flushed to the disk may be gone (see `qemu.disk`)."""
        supervisor = Process.load(self._process_file)
        if supervisor:
            machines = supervisor.children()
            supervisor.kill()  # first, for it would boot a machine again that is just rebooting
            for machine in machines:
                machine.kill()

    def destroy(self) -> None:
        """Cut its power, and remove it with its ports and its disk; the logs stay."""
        self.kill()
        for port in self.ports:
            self.lab.run("ip", "link", "delete", port, check=False)
        host.remove_tree(self.directory)

    # -- commands and files in it

    def run(
        self, *argv: str, timeout_s: float = 120, check: bool = True, input: str | None = None
    ) -> CompletedProcess[str]:
        """Run a command as root in the droplet, through the guest agent.

        Returns its exit code and output. Raises `LabError` on an exit code other than 0, unless
        `check` is off; and in any case after `timeout_s` seconds, which end the command.
        """
        request = {
            "path": "/usr/bin/timeout",
            "arg": ["--kill-after=2", str(timeout_s), *argv],
            "env": [f"{key}={value}" for key, value in ENVIRONMENT.items()],
            "capture-output": True,
        }
        if input is not None:
            request["input-data"] = base64.b64encode(input.encode()).decode()
        began = time.monotonic()
        with self._ask() as ask:
            pid = ask("guest-exec", request)["pid"]

            def ended() -> Any:
                status = ask("guest-exec-status", {"pid": pid})
                return status if status["exited"] else Waiting("it runs")

            status = wait_until(ended, timeout_s + 30, f"{shlex.join(argv)[:200]} in {self.name}")
        stdout = base64.b64decode(status.get("out-data", "")).decode(errors="replace")
        stderr = base64.b64decode(status.get("err-data", "")).decode(errors="replace")
        code = status.get("exitcode", -status.get("signal", 0))
        # timeout(1) exits with 124, or 137 where it had to kill. So may a command by itself.
        is_late = code in (124, 137) and time.monotonic() - began >= timeout_s
        if is_late or (check and code != 0):
            reason = f"no end within {timeout_s:g} s" if is_late else f"exit {code}"
            output = (stdout + stderr)[-3000:]
            raise LabError(f"{self.name}: {shlex.join(argv)[:500]}: {reason}\n{output}")
        return CompletedProcess([*argv], code, stdout, stderr)

    def sh(self, script: str, *, timeout_s: float = 120, check: bool = True) -> str:
        """Run a shell script (`sh -eu`) in the droplet; returns its output without the last \\n.

        Raises as `run` does.
        """
        return self.run("sh", "-euc", script, timeout_s=timeout_s, check=check).stdout.rstrip("\n")

    def read(self, path: str) -> str:
        """The text of a file; `LabError` without such a file."""
        return self.run("cat", path).stdout

    def try_read(self, path: str) -> str | Waiting:
        """The first 64 KiB of a file, or a `Waiting` with the reason why it cannot be read now.

        Made for conditions of `wait_until`. It starts no process in the droplet, which under
        emulation would slow down what is waited for. Raises `LabError` if the droplet is off.
        """
        try:
            with self._ask(timeout_s=10) as ask:
                file = {"handle": ask("guest-file-open", {"path": path})}
                try:
                    answer = ask("guest-file-read", {**file, "count": 2**16})
                finally:
                    ask("guest-file-close", file)
            return base64.b64decode(answer["buf-b64"]).decode(errors="replace")
        except LabError as error:
            if not self.running:
                raise
            return Waiting(error)

    def write(self, path: str, text: str) -> None:
        """Write a file, with its directories."""
        self.run("sh", "-euc", 'mkdir -p "${1%/*}"; cat > "$1"', "write", path, input=text)

    @contextlib.contextmanager
    def _ask(self, timeout_s: float = 60) -> Iterator[Callable[[str, Mapping[str, Any]], Any]]:
        """A conversation with the guest agent: gives a function that sends it one command.

        That returns what the agent answers, and raises `LabError` for its errors. The agent has one
        conversation at a time; others wait for their turn.
        """
        if not self.running:
            raise LabError(f"{self.name} is off{self._console_end()}")
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answers:
            connection.settimeout(timeout_s)

            def ask(command: str, arguments: Mapping[str, Any]) -> Any:
                request = {"execute": command, "arguments": arguments}
                connection.sendall(json.dumps(request).encode() + b"\n")
                answer = json.loads(answers.readline() or b'{"error": "the line is dead"}')
                if "error" in answer:
                    raise LabError(f"{self.name}: {command}: {answer['error']}")
                return answer["return"]

            try:
                connection.connect(str(self._agent))
                # An earlier conversation may have ended halfway. The byte 0xff has the agent forget
                # a command that was cut off. Answers that nobody has read may still come; they end
                # with the one that has this number.
                sync_id = secrets.randbelow(2**31)
                sync = {"execute": "guest-sync-delimited", "arguments": {"id": sync_id}}
                connection.sendall(b"\xff" + json.dumps(sync).encode() + b"\n")
                answer_line = b""
                while str(sync_id).encode() not in answer_line:
                    answer_line = answers.readline()
                    if not answer_line:
                        raise LabError(f"{self.name}: its guest agent's line is dead")
                yield ask
            except OSError as error:
                raise LabError(f"{self.name}: its guest agent does not answer: {error}") from error

    # -- inner workings

    def wait(
        self, condition: Callable[[], T | Waiting], event: str, timeout_s: float = TIMEOUT_S
    ) -> T:
        """`wait_until`, with the end of the console log in its error."""
        try:
            return wait_until(condition, timeout_s, f"{event} of {self.name}")
        except LabError as error:
            raise LabError(f"{error}{self._console_end()}") from error

    def _console_end(self) -> str:
        """The end of the console log, to be put behind the text of an error."""
        text = self.console_log.read_text("utf-8", "replace") if self.console_log.exists() else ""
        return f"\n{self.console_log} ends:\n{text[-2000:]}"


def wait_ready(droplet: Droplet) -> dict[str, Any]:
    """Wait until the agent says that its node is ready; returns its status."""

    def ready() -> dict[str, Any] | Waiting:
        text = droplet.try_read(str(paths.STATUS))
        if isinstance(text, Waiting):
            return text
        status = dict(json.loads(text))
        return status if status["state"] == "ready" else Waiting(status["sentence"])

    return droplet.wait(ready, "a ready node")
