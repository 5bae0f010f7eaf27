"""Inspects this machine for `diagnose`, without leaving any change and with short timeouts.

The protocol `Probes` in machine/probes/protocol.py documents the methods. A missing object is
returned as None or as an empty value. An object that this process may not read raises
PermissionError, which is not a fault of the machine. Any other failure raises HostError.

Libraries that are slow to import and seldom needed, such as cryptography, are imported where they
are used: `diagnose` has to finish within 2 s.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import glob as globbing
import http.client
import os
import re
import select
import socket
import ssl
import stat as file_modes
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote, urlsplit

from nodeagent.core import json_text
from nodeagent.core.errors import CommandFailed, CommandTimeout, HostError, without_tokens
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.consul.responses import verify_is_consul
from nodeagent.machine.docker.engine_requests import connect_to_engine
from nodeagent.machine.linux import boltdb
from nodeagent.machine.network import port_probe
from nodeagent.machine.network.api_errors import REQUEST_ERRORS
from nodeagent.machine.probes.container import ContainerProbe
from nodeagent.machine.probes.protocol import (
    COMMAND_TIMEOUT_S,
    NETWORK_TIMEOUT_S,
    ContainerRun,
    HttpResponse,
    NetworkSetup,
    NetworkTargets,
    Packet,
    PacketResult,
    Space,
    Stat,
    WriteTarget,
    timeout_factor_for_own_wait,
    timeout_factor_for_pressure,
)
from nodeagent.machine.process.subprocesses import version_output

# From adjtimex(2) and linux/timex.h: the clock is not synchronised.
STA_UNSYNC = 0x40
TIME_ERROR = 5
TIMEX_WORDS = 64  # more than struct timex takes on any architecture

UNREACHABLE_ERRNOS = (errno.ENETUNREACH, errno.EHOSTUNREACH)


@contextlib.contextmanager
def _file_errors(operation: str, path: str) -> Iterator[None]:
    """Convert an OSError in the block to HostError, except for PermissionError.

    If the path does not exist, the block ends without an error.
    """
    try:
        yield
    except (FileNotFoundError, NotADirectoryError):
        return
    except PermissionError:
        raise
    except OSError as error:
        cause = error.strerror or error
        raise HostError(operation, path, cause) from error


class LocalProbes:
    """Implements `Probes`. The factor for all timeouts is measured once, by the constructor."""

    def __init__(self, container_probe: ContainerProbe | None = None) -> None:
        """`container_probe` was started early; the first `run_container` returns its result."""
        self._container_probe = container_probe
        self.timeout_factor = max(
            timeout_factor_for_pressure(self._read_if_possible("/proc/pressure/cpu")),
            timeout_factor_for_own_wait(self._read_if_possible("/proc/self/schedstat")),
        )

    def _read_if_possible(self, path: str) -> str:
        with contextlib.suppress(HostError, OSError):
            return self.read(path) or ""
        return ""

    def read(self, path: str, max_bytes: int = 262_144) -> str | None:
        with _file_errors("read", path), open(path, "rb") as file:
            return _decode(file.read(max_bytes))
        return None

    def tail(self, path: str, max_bytes: int = 65_536) -> str | None:
        with _file_errors("read", path), open(path, "rb") as file:
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(size_bytes - max_bytes, 0))
            return _decode(file.read(max_bytes))
        return None

    def boltdb_error(self, path: str) -> str:
        with _file_errors("read", path), open(path, "rb") as file:
            head = file.read(boltdb.HEAD_BYTES)
            return boltdb.describe_damage(head, os.fstat(file.fileno()).st_size)
        return ""

    def glob(self, pattern: str) -> tuple[str, ...]:
        # An unreadable path counts as absent, as in a shell.
        return tuple(sorted(globbing.glob(pattern)))

    def stat(self, path: str) -> Stat | None:
        with _file_errors("look at", path):
            link = ""
            if os.path.islink(path):
                link = os.readlink(path)
            file = os.stat(path)
            return Stat(
                mode=file_modes.S_IMODE(file.st_mode),
                uid=file.st_uid,
                size_bytes=file.st_size,
                mtime_s=file.st_mtime,
                is_directory=file_modes.S_ISDIR(file.st_mode),
                link=link,
                device=file.st_dev,
                inode=file.st_ino,
            )
        return None

    def space(self, path: str) -> Space | None:
        with _file_errors("look at", path):
            file_system = os.statvfs(path)
            return Space(
                size_bytes=file_system.f_blocks * file_system.f_frsize,
                free_bytes=file_system.f_bavail * file_system.f_frsize,
                files=file_system.f_files,
                free_files=file_system.f_favail,
                is_read_only=bool(file_system.f_flag & os.ST_RDONLY),
            )
        return None

    def unread_bytes(self, path: str) -> int:
        import fcntl
        import termios

        with _file_errors("look at", path):
            if not os.readlink(path).startswith("pipe:"):
                return 0
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
            try:  # FIONREAD takes nothing out of the pipe: pipe(7)
                count = fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4))
            finally:
                os.close(descriptor)
            return int.from_bytes(count, sys.byteorder)
        return 0

    def run(self, *command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        shown_command = " ".join(command[:2])
        environment = dict(os.environ)
        # Checks compare the output: it must be English, and without colour codes.
        environment["LC_ALL"] = "C.UTF-8"
        environment["SYSTEMD_COLORS"] = "0"
        try:
            result = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=timeout_s * self.timeout_factor,
                check=False,
                env=environment,
            )
        except subprocess.TimeoutExpired as error:
            raise CommandTimeout(shown_command, timeout_s) from error
        except OSError as error:
            reason = error.strerror or error
            raise HostError("run", shown_command, reason) from error
        if result.returncode:
            output = without_tokens(_decode(result.stderr or result.stdout)).strip()
            raise CommandFailed(shown_command, result.returncode, output)
        # The output goes into bundles that are shown to others.
        return without_tokens(_decode(result.stdout))

    def version_output(self, program: str) -> str:
        return version_output(program)

    def get(
        self,
        url: str,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = NETWORK_TIMEOUT_S,
    ) -> HttpResponse:
        limit_s = timeout_s * self.timeout_factor
        try:
            status, response_headers, data = _http_get(url, headers or {}, limit_s)
        except REQUEST_ERRORS as error:
            # Over TCP it comes from a `prohibit` route or a firewall, which stop root, too.
            if isinstance(error, PermissionError) and url.startswith("unix:"):
                raise
            raise HostError("ask", url, _network_error_text(error)) from error
        body: Any = _decode(data)
        # Consul and the Engine send some errors as plain text.
        if "json" in response_headers.get("content-type", ""):
            try:
                body = json_text.parse_response(body)
            except ValueError as error:
                raise HostError("ask", url, "its answer is not JSON") from error
        return HttpResponse(status, response_headers, body)

    def connect(self, address: str, port: int, timeout_s: float = NETWORK_TIMEOUT_S) -> str:
        limit_s = timeout_s * self.timeout_factor
        try:
            connection = socket.create_connection((address, port), limit_s)
        except OSError as error:
            return _network_error_text(error)
        connection.close()
        return "connected"

    def size_limit(
        self, address: str, peer: str, port: int, *, is_encrypted: bool
    ) -> tuple[int, int, str] | None:
        prefix = port_probe.ENCRYPTED_GOSSIP if is_encrypted else port_probe.PLAIN_GOSSIP
        limit_s = NETWORK_TIMEOUT_S * self.timeout_factor
        return port_probe.find_size_limit(
            address, peer, port, prefix=prefix, connect_timeout_s=limit_s
        )

    def served_certificate(
        self, address: str, port: int, timeout_s: float = NETWORK_TIMEOUT_S
    ) -> str:
        # Nothing is verified: the purpose is to inspect the certificate, even an invalid one.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        limit_s = timeout_s * self.timeout_factor
        try:
            with (
                socket.create_connection((address, port), limit_s) as plain,
                context.wrap_socket(plain) as secured,
            ):
                certificate = secured.getpeercert(binary_form=True)
        except OSError as error:
            server = f"{address}:{port}"
            raise HostError("ask for a certificate", server, _network_error_text(error)) from error
        return ssl.DER_cert_to_PEM_cert(certificate or b"")

    def query_dns(
        self, server: str, port: int, name: str, kind: str, timeout_s: float = NETWORK_TIMEOUT_S
    ) -> str:
        import dns.exception
        import dns.message
        import dns.query
        import dns.rcode

        query = dns.message.make_query(name, kind)
        limit_s = timeout_s * self.timeout_factor
        try:
            response = dns.query.udp(query, server, limit_s, port)
        except dns.exception.Timeout:
            return "timeout"
        except OSError as error:
            return _network_error_text(error)
        except dns.exception.DNSException as error:
            return str(error)
        if response.rcode():
            return dns.rcode.to_text(response.rcode())
        # Sorted, because servers change the order from one answer to the next.
        records: list[str] = []
        for record_set in response.answer:
            records += map(str, record_set)
        return " ".join(sorted(records))

    def resolve(self, name: str) -> str:
        try:
            socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            return getattr(error, "strerror", None) or str(error)
        return ""

    def addresses(self, name: str) -> tuple[str, ...]:
        try:
            entries = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            raise HostError("resolve", name, getattr(error, "strerror", None) or error) from error
        return tuple(sorted({str(address[0]) for *_, address in entries}))

    def run_container(
        self, timeout_s: float, targets: NetworkTargets | None = None
    ) -> ContainerRun | None:
        probe = self._container_probe
        if probe is None or probe.is_used or targets is not None:
            probe = ContainerProbe(targets)
        return probe.result(timeout_s * self.timeout_factor)

    def write(self, targets: Sequence[WriteTarget], timeout_s: float = 3.0) -> list[str]:

        return _try_writes(targets, timeout_s * self.timeout_factor)

    def probe_paths(self, setup: NetworkSetup) -> list[str]:
        from nodeagent.machine.probes.firewall import probe_paths

        return probe_paths(setup, self.timeout_factor)

    def probe_packets(
        self, setup: NetworkSetup, packets: Sequence[Packet], attempts: Sequence[Sequence[str]]
    ) -> PacketResult:
        from nodeagent.machine.probes.firewall import probe_packets

        return probe_packets(setup, packets, attempts, self.timeout_factor)

    def certificates(self, pem: str) -> list[dict[str, Any]]:
        from cryptography import x509

        try:
            certificates = x509.load_pem_x509_certificates(pem.encode())
        except ValueError as error:
            raise HostError("read", "a certificate", error) from error
        return [_describe_certificate(certificate) for certificate in certificates]

    def verify_certificate(self, pem: str, authorities: str) -> dict[str, bool]:
        from cryptography import x509

        try:
            certificate = x509.load_pem_x509_certificate(pem.encode())
            known_authorities = x509.load_pem_x509_certificates(authorities.encode())
        except ValueError as error:
            raise HostError("read", "a certificate", error) from error
        is_signed = any(_is_issuer(authority, certificate) for authority in known_authorities)
        return {
            "has_key": _has_private_key(pem, certificate),
            "is_signed": is_signed,
        }

    def clock(self) -> dict[str, Any]:
        # CLOCK_MONOTONIC stands still while a machine is suspended, and systemd's times are in it.
        return {
            "now": time.time(),
            "uptime_s": time.monotonic(),
            "up_s": SystemClock().uptime(),
            "is_synced": _is_clock_synced(),
        }

    def wait(self, seconds: float) -> None:
        SystemClock().wait(seconds)

    def interfaces(self) -> dict[str, dict[str, Any]]:
        import psutil

        states = psutil.net_if_stats()
        interfaces: dict[str, dict[str, Any]] = {}
        for name, entries in psutil.net_if_addrs().items():
            addresses = []
            for entry in entries:
                if entry.family == socket.AF_INET:  # nodeagent uses IPv4 alone
                    prefix_length = _prefix_length(entry.netmask)
                    addresses.append(f"{entry.address}/{prefix_length}")
            state = states.get(name)
            interfaces[name] = {
                "addresses": addresses,
                "mtu": state.mtu if state else 0,
                "is_up": bool(state and state.isup),
            }
        return interfaces

    def listeners(self) -> list[dict[str, Any]]:
        # UDP has no LISTEN state: a socket that is bound and not connected listens. Only root sees
        # which process owns another user's socket.
        import psutil

        listeners = []
        for connection in psutil.net_connections("inet"):
            is_tcp = connection.type == socket.SOCK_STREAM
            if is_tcp and connection.status != psutil.CONN_LISTEN:
                continue
            if not connection.laddr or connection.raddr:  # the client's end of a connection
                continue
            listeners.append(
                {
                    "protocol": "tcp" if is_tcp else "udp",
                    "address": connection.laddr.ip,
                    "port": connection.laddr.port,
                    "pid": connection.pid or 0,
                    "program": _process_name(connection.pid),
                }
            )
        return listeners

    def hostname(self) -> str:
        return socket.gethostname()

    def is_root(self) -> bool:
        return os.geteuid() == 0


def _decode(data: bytes) -> str:
    """Decode UTF-8, with a replacement character for each invalid byte."""
    return data.decode("utf-8", "replace")


def _process_name(pid: int | None) -> str:
    """Return the name of a process; "" where it is not known."""
    import psutil

    if not pid:
        return ""
    try:
        return psutil.Process(pid).name()
    except psutil.Error:  # it may have exited since
        return ""


def _network_error_text(error: Exception) -> str:
    """Return refused, timeout, absent or unreachable, which checks compare; else the message."""
    if isinstance(error, ConnectionRefusedError):
        return "refused"
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, FileNotFoundError):
        return "absent"
    if isinstance(error, OSError) and error.errno in UNREACHABLE_ERRNOS:
        return "unreachable"
    return str(error) or type(error).__name__


def _is_clock_synced() -> bool | None:
    """Whether the kernel's clock is synchronised, according to adjtimex(2); None if that fails.

    Python has no function for this call. `status` is the sixth member of struct timex, and each
    before it takes one machine word.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    timex = (ctypes.c_long * TIMEX_WORDS)()  # modes = 0: only read
    state = libc.adjtimex(timex)
    status_offset = 5 * ctypes.sizeof(ctypes.c_long)
    status = ctypes.c_int.from_buffer(timex, status_offset).value
    if state < 0:
        return None
    return state != TIME_ERROR and not status & STA_UNSYNC


def _prefix_length(netmask: str | None) -> int:
    """Return 16 for 255.255.0.0; an address without a mask is a network of its own."""
    if not netmask:
        return 32
    return sum(int(part).bit_count() for part in netmask.split("."))


def _describe_certificate(certificate: Any) -> dict[str, Any]:
    """Return an x509.Certificate in the form of `Probes.certificates`."""
    from cryptography import x509

    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = sorted(str(name.value) for name in extension.value)
    except x509.ExtensionNotFound:
        names = []
    return {
        "subject": _distinguished_name(certificate.subject),
        "issuer": _distinguished_name(certificate.issuer),
        "names": names,
        "not_before": certificate.not_valid_before_utc.timestamp(),
        "not_after": certificate.not_valid_after_utc.timestamp(),
    }


def _has_private_key(pem: str, certificate: Any) -> bool:
    """Whether a text has the private key of this x509.Certificate."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        key = load_pem_private_key(pem.encode(), None)
        return bool(certificate.public_key() == key.public_key())
    except (ValueError, TypeError):  # there is no key in this text, or an encrypted one
        return False


def _is_issuer(authority: Any, certificate: Any) -> bool:
    """Whether one x509.Certificate has signed the other."""
    from cryptography.exceptions import InvalidSignature

    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, ValueError, TypeError):
        return False
    return True


def _distinguished_name(name: Any) -> str:
    """Return an x509.Name as `O=a,OU=b,CN=c`, in the order of the certificate."""
    short_forms = {"organizationName": "O", "organizationalUnitName": "OU", "commonName": "CN"}
    attributes = []
    for attribute in name:
        kind = attribute.oid._name
        attributes.append(f"{short_forms.get(kind, kind)}={attribute.value!s}")
    return ",".join(attributes)


# -- HTTP requests
#
# Checks need the status and the headers of any response, so the calls of the Docker SDK and
# py-consul are of no use to them. Importing those libraries would also take longer than all
# requests together, so http.client is used.

MAX_RESPONSE_BYTES = 4_194_304
_CONSUL_API_URL = re.compile(r"http://127\.0\.0\.1:\d+/v1/")
_NOT_QUOTED = "%/?:@!$&'()*+,;="  # RFC 3986: allowed in a path or query, or already quoted


def _http_get(
    url: str, headers: Mapping[str, str], timeout_s: float
) -> tuple[int, dict[str, str], bytes]:
    """Return the status, the headers by their names in lower case, and the body up to its limit.

    The URL is as for `Probes.get`. Raises one of `api_errors.REQUEST_ERRORS`.
    """
    if url.startswith("unix:"):
        _, socket_path, path = url.split(":", 2)
        connection = connect_to_engine(timeout_s, socket_path)
    else:
        parts = urlsplit(url)
        path = url.removeprefix(f"http://{parts.netloc}")
        address = (parts.hostname, parts.port or http.client.HTTP_PORT)
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.create_connection(address, timeout_s)
    with contextlib.closing(connection):
        if _CONSUL_API_URL.match(url):
            verify_is_consul(connection.sock)
        connection.request(
            "GET", quote(path, _NOT_QUOTED), headers={"Host": "localhost", **headers}
        )
        with connection.getresponse() as response:
            by_name = {name.lower(): value for name, value in response.getheaders()}
            # The Engine's lists grow with the Swarm. Its logs are not JSON.
            is_list = url.startswith("unix:") and "json" in by_name.get("content-type", "")
            return response.status, by_name, response.read(None if is_list else MAX_RESPONSE_BYTES)


# -- Write tests
#
# Directories are tested with unnamed temporary files, which leave no trace. A separate process does
# the writing: a process that writes to a frozen file system cannot be killed, and that must not
# keep `diagnose` from exiting.

# It prints one line for each directory: the error, or nothing. For O_TMPFILE, see open(2).
_PROBE_SCRIPT = """
import os, stat, sys
os.setgroups(())
for argument in sys.argv[1:]:
    uid, gid, is_written, path = argument.split(":", 3)
    try:
        fd = os.open(path, os.O_PATH)
        os.setegid(int(gid))
        os.seteuid(int(uid))
        if stat.S_ISSOCK(os.fstat(fd).st_mode):
            if not os.access(f"/proc/self/fd/{fd}", os.W_OK, effective_ids=True):
                raise OSError(0, "Permission denied")
        elif os.path.isdir(fd):
            flags = os.O_TMPFILE | os.O_WRONLY if int(is_written) else os.O_RDONLY
            with open(os.open(".", flags, 0o600, dir_fd=fd), "wb", 0) as file:
                file.write(bytes(4096))
    except IsADirectoryError:  # it was only to be opened
        print(flush=True)
    except OSError as error:
        print(error.strerror, flush=True)
    else:
        print(flush=True)
    os.seteuid(0)
"""


def _try_writes(directories: Sequence[WriteTarget], timeout_s: float) -> list[str]:
    """Return the error for each directory, or ""; the list ends at the first one that hangs."""
    arguments = [f"{each.uid}:{each.gid}:{each.is_written:d}:{each.path}" for each in directories]
    process = subprocess.Popen(
        (sys.executable, "-I", "-S", "-c", _PROBE_SCRIPT, *arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
    )
    errors: list[str] = []
    deadline = time.monotonic() + timeout_s
    with process.stdout or open("/dev/null", "rb") as output:
        for _ in directories:
            if not select.select([output], [], [], max(deadline - time.monotonic(), 0))[0]:
                process.kill()
                return [*errors, f"no answer within {timeout_s:g} s"]
            line = output.readline()
            if not line:
                break
            errors.append(line.decode().strip())
    process.wait()
    return errors
