"""An image in its registry, for `images.py`.

The API is that of https://github.com/opencontainers/distribution-spec, with the tokens of
https://distribution.github.io/distribution/spec/auth/token/.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import docker.auth
import docker.errors
import requests
import urllib3

from nodeagent.errors import HostError
from nodeagent.machine.adapters.http_download import CA_FILE, CONNECT_S, READ_S
from nodeagent.machine.adapters.subprocesses import run
from nodeagent.machine.model import JsonObject
from nodeagent.paths import SYSTEM_ENGINE_UNIT

# A registry answers with the kind that it has.
_OF_A_MACHINE = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_OF_SEVERAL = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}  # as images call them
CERTIFICATES = Path("/etc/docker/certs.d")  # a directory for each registry, as for dockerd
_PROXIES = ("http_proxy", "https_proxy", "no_proxy")


class Repository:
    """One image in its registry."""

    def __init__(self, image: str) -> None:
        registry, name = docker.auth.resolve_repository_name(image)
        account = docker.auth.resolve_authconfig(docker.auth.load_config(), registry) or {}
        # What a credential helper gives comes under names with capitals.
        self._account = {name.lower(): value for name, value in account.items()}
        os.environ.update(_proxies())  # of this process, which does nothing else
        self._session = requests.Session()
        # Given with each request: a variable of requests' own would count before the session's.
        self._verify: str | bool = str(CA_FILE) if CA_FILE.exists() else True
        certificates = CERTIFICATES / registry
        authorities = sorted(certificates.glob("*.crt"))  # beside those that the machine trusts
        if authorities:
            system = CA_FILE if CA_FILE.exists() else Path(requests.utils.DEFAULT_CA_BUNDLE_PATH)
            bundle = os.memfd_create("authorities")  # the agent's unit can write to no /tmp
            for file in (system, *authorities):
                os.write(bundle, file.read_bytes() + b"\n")
            self._verify = f"/proc/self/fd/{bundle}"
        for certificate in sorted(certificates.glob("*.cert")):
            self._session.cert = (str(certificate), str(certificate.with_suffix(".key")))
        name, separator, digest = name.partition("@")
        name, _, tag = name.partition(":")
        self._reference = digest if separator else tag or "latest"
        if registry == "docker.io":
            registry = "registry-1.docker.io"
            name = name if "/" in name else f"library/{name}"
        scheme = "https"
        if registry.startswith(("localhost", "127.")):  # dockerd, too, takes what it finds there
            self._verify = False
            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
            try:
                self._ask("get", f"https://{registry}/v2/")
            except requests.ConnectionError:
                scheme = "http"
        self._url = f"{scheme}://{registry}/v2/{name}"

    def manifest(self) -> JsonObject:
        """Return what the image for this kind of machine consists of."""
        accept = {"Accept": ", ".join((*_OF_A_MACHINE, *_OF_SEVERAL))}
        manifest = self._get(f"manifests/{self._reference}", accept).json()
        if "manifests" in manifest:
            wanted = _MACHINES.get(os.uname().machine, os.uname().machine)
            for entry in manifest["manifests"]:
                platform = entry.get("platform") or {}
                if (platform.get("os"), platform.get("architecture")) == ("linux", wanted):
                    manifest = self._get(f"manifests/{entry['digest']}", accept).json()
                    break
            else:
                raise ValueError(f"it is not there for {wanted}")
        if "layers" not in manifest:
            raise ValueError("its registry has it in a format of before 2016")
        return dict(manifest)

    @contextlib.contextmanager
    def blob(self, digest: str, alive: Callable[[], None]) -> Iterator[_Content]:
        """Yield a part of the image to be read to its end; raises ValueError if it is not that."""
        with self._get(f"blobs/{digest}") as response:
            content = _Content(response.raw, alive)
            yield content
            if content.digest.hexdigest() != hex_of(digest):
                raise ValueError(f"what came for {digest} is something else")

    def _get(self, path: str, headers: Mapping[str, str] | None = None) -> requests.Response:
        def ask() -> requests.Response:
            return self._ask("get", f"{self._url}/{path}", headers=headers, stream=True)

        response = ask()
        if response.status_code == requests.codes.unauthorized:
            self._log_in(response.headers.get("WWW-Authenticate", ""))
            response = ask()
        response.raise_for_status()
        return response

    def _ask(self, method: str, url: str, **options: Any) -> requests.Response:
        timeouts = (CONNECT_S, READ_S)
        return self._session.request(method, url, verify=self._verify, timeout=timeouts, **options)

    def _log_in(self, challenge: str) -> None:
        """Get what the registry wants to see, for this machine's account or for anybody."""
        kind, _, text = challenge.partition(" ")
        account = None
        if "username" in self._account:
            account = (self._account["username"], self._account["password"])
        if kind.lower() == "basic":
            self._session.auth = account
            return
        wanted = dict(urllib.request.parse_keqv_list(urllib.request.parse_http_list(text)))
        place = wanted.pop("realm", "")
        self._session.headers.pop("Authorization", None)
        identity = self._account.get("identitytoken")
        if identity:
            form = {"grant_type": "refresh_token", "refresh_token": identity, **wanted}
            answer = self._ask("post", place, data={**form, "client_id": "nodeagent"})
        else:
            answer = self._ask("get", place, params=wanted, auth=account)
        answer.raise_for_status()
        tokens = answer.json()
        token = tokens.get("token") or tokens["access_token"]
        self._session.headers["Authorization"] = f"Bearer {token}"


class _Content:
    """What a registry sends, with the digest of what was read of it."""

    def __init__(
        self, source: urllib3.response.BaseHTTPResponse, alive: Callable[[], None]
    ) -> None:
        self._source = source
        self._alive = alive
        self.digest = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        self._alive()
        # Not decoded: some registries call a packed layer an encoding.
        data = self._source.read(size, decode_content=False)
        self.digest.update(data)
        return data


@contextlib.contextmanager
def library_errors() -> Iterator[None]:
    """Raise as OSError what the libraries raise in the block, as `requests` does itself."""
    try:
        yield
    except (docker.errors.DockerException, urllib3.exceptions.HTTPError) as error:
        raise OSError(str(error)) from error


def _proxies() -> Mapping[str, str]:
    """Return the variables for proxies that the System Engine's unit has.

    Owners set them there, and it may be the Engine that pulls the image on another machine.
    """
    with contextlib.suppress(HostError):  # in a chroot there is no service manager to ask
        shown = run("systemctl", "show", "--value", "--property=Environment", SYSTEM_ENGINE_UNIT)
        variables = dict(word.partition("=")[::2] for word in shlex.split(shown))
        return {name: value for name, value in variables.items() if name.lower() in _PROXIES}
    return {}


def hex_of(digest: str) -> str:
    kind, _, value = digest.partition(":")
    if kind != "sha256":
        raise ValueError(f"it has a digest of another kind: {digest}")
    return value
