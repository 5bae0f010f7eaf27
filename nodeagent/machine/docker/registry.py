"""A registry client, with which `archives.py` pulls one image.

The API is that of https://github.com/opencontainers/distribution-spec, with the tokens of
https://distribution.github.io/distribution/spec/auth/token/.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
import socket
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import docker.auth
import docker.errors
import requests
import requests.adapters
import urllib3

from nodeagent.core.errors import HostError
from nodeagent.core.paths import SYSTEM_ENGINE_UNIT
from nodeagent.machine.docker.image_names import DOCKER_HUB, DOCKER_HUB_API
from nodeagent.machine.docker.logins import stored_login
from nodeagent.machine.linux.system_calls import memfd_create
from nodeagent.machine.model import JsonObject
from nodeagent.machine.network.http_download import (
    CA_FILE,
    CONNECT_TIMEOUT_S,
    READ_TIMEOUT_S,
    UNCOMPRESSED,
)
from nodeagent.machine.network.http_errors import raise_for_status
from nodeagent.machine.network.http_session import innermost_error
from nodeagent.machine.process.subprocesses import run

# A registry responds with the media type that it has: one platform's manifest, or an index.
_MANIFEST_TYPES = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_INDEX_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}  # from uname(2) to the names in images
CERTIFICATES = Path("/etc/docker/certs.d")  # a directory for each registry, as for dockerd
_PROXY_VARIABLES = ("http_proxy", "https_proxy", "no_proxy")


class Repository:
    """One image in its registry. An error response is raised as HostError."""

    def __init__(self, image: str) -> None:
        self._image = image
        registry, name = docker.auth.resolve_repository_name(image)
        credentials = stored_login(registry) or {}
        # A credential helper returns capitalised keys.
        self._credentials = {name.lower(): value for name, value in credentials.items()}
        os.environ.update(_proxy_variables())  # this helper process does nothing else
        self._session = requests.Session()
        # Passed with each request, because requests' environment variables would override the
        # session's setting.
        self._verify: str | bool = str(CA_FILE) if CA_FILE.exists() else True
        certificates = CERTIFICATES / registry
        authorities = sorted(certificates.glob("*.crt"))  # in addition to the system's CAs
        if authorities:
            system = CA_FILE if CA_FILE.exists() else Path(requests.utils.DEFAULT_CA_BUNDLE_PATH)
            bundle = memfd_create("authorities")  # the agent's unit cannot write to /tmp
            for file in (system, *authorities):
                os.write(bundle, file.read_bytes() + b"\n")
            self._verify = f"/proc/self/fd/{bundle}"
        for certificate in sorted(certificates.glob("*.cert")):
            self._session.cert = (str(certificate), str(certificate.with_suffix(".key")))
        name, separator, digest = name.partition("@")
        name, _, tag = name.partition(":")
        self._reference = digest if separator else tag or "latest"
        if registry == DOCKER_HUB:
            registry = DOCKER_HUB_API
            name = name if "/" in name else f"library/{name}"
        scheme = "https"
        if registry.startswith(("localhost", "127.")):  # insecure registries, as for dockerd
            self._verify = False
            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
            try:
                self._request("get", f"https://{registry}/v2/")
            except requests.ConnectionError:
                scheme = "http"
        self._url = f"{scheme}://{registry}/v2/{name}"

    def manifest(self) -> JsonObject:
        """Return the image's manifest for this machine's architecture."""
        manifest = self._get_manifest(self._reference)
        if "manifests" in manifest:
            architecture = _ARCHITECTURES.get(os.uname().machine, os.uname().machine)
            for entry in manifest["manifests"]:
                platform = entry.get("platform") or {}
                if (platform.get("os"), platform.get("architecture")) == ("linux", architecture):
                    manifest = self._get_manifest(entry["digest"])
                    break
            else:
                raise ValueError(f"it is not available for {architecture}")
        if "layers" not in manifest:
            raise ValueError("its manifest uses an unsupported format from before 2016")
        return manifest

    @contextlib.contextmanager
    def blob(self, digest: str, alive: Callable[[], None]) -> Iterator[_HashingReader]:
        """Yield a blob, which must be read to its end; raises ValueError if its digest differs."""
        with self._get(f"blobs/{digest}", UNCOMPRESSED) as response:
            content = _HashingReader(response.raw, alive)
            yield content
            _verify_digest(digest, content.digest.hexdigest())

    def _get_manifest(self, reference: str) -> JsonObject:
        """Return the manifest or index with this tag or digest. A digest is verified."""
        accept = {"Accept": ", ".join((*_MANIFEST_TYPES, *_INDEX_TYPES))}
        response = self._get(f"manifests/{reference}", accept)
        if ":" in reference:  # a tag contains no colon
            _verify_digest(reference, hashlib.sha256(response.content).hexdigest())
        return dict(response.json())

    def _get(self, path: str, headers: Mapping[str, str]) -> requests.Response:
        """GET a path in the repository, and log in if the registry requires it."""

        def send() -> requests.Response:
            return self._request("get", f"{self._url}/{path}", headers=headers)

        response = send()
        if response.status_code == requests.codes.unauthorized:
            self._log_in(response.headers.get("WWW-Authenticate", ""))
            response = send()
        if response.status_code == requests.codes.too_many_requests and self._switch_to_ipv4():
            with contextlib.suppress(requests.ConnectionError):  # this machine has only IPv6
                return self._get(path, headers)
        raise_for_status(response, "pull", self._image)
        return response

    def _switch_to_ipv4(self) -> bool:
        """Use IPv4 from now on; return False if the registry was not asked over IPv6.

        Docker Hub counts anonymous pulls over IPv6 by the /64, which some providers share among
        their customers (https://github.com/docker/docs/pull/21905).
        """
        if isinstance(self._session.get_adapter(self._url), _Ipv4Adapter):
            return False
        with contextlib.suppress(OSError):  # only a proxy can resolve the name
            family = socket.getaddrinfo(urllib3.util.parse_url(self._url).host, None)[0][0]
            if family == socket.AF_INET6:
                self._session.mount(self._url, _Ipv4Adapter())
                return True
        return False

    def _request(self, method: str, url: str, **options: Any) -> requests.Response:
        timeouts = (CONNECT_TIMEOUT_S, READ_TIMEOUT_S)
        return self._session.request(
            method, url, verify=self._verify, timeout=timeouts, stream=True, **options
        )

    def _log_in(self, challenge: str) -> None:
        """Answer a WWW-Authenticate challenge, with this machine's credentials or anonymously."""
        scheme, _, text = challenge.partition(" ")
        credentials = None
        if "username" in self._credentials:
            credentials = (self._credentials["username"], self._credentials["password"])
        if scheme.lower() == "basic":
            self._session.auth = credentials
            return
        parameters = dict(urllib.request.parse_keqv_list(urllib.request.parse_http_list(text)))
        realm = parameters.pop("realm", "")
        self._session.headers.pop("Authorization", None)
        identity = self._credentials.get("identitytoken")
        if identity:
            form = {"grant_type": "refresh_token", "refresh_token": identity, **parameters}
            response = self._request("post", realm, data={**form, "client_id": "nodeagent"})
        else:
            response = self._request("get", realm, params=parameters, auth=credentials)
        raise_for_status(response, "pull", self._image)
        tokens = response.json()
        token = tokens.get("token") or tokens["access_token"]
        self._session.headers["Authorization"] = f"Bearer {token}"


class _Ipv4Adapter(requests.adapters.HTTPAdapter):
    """urllib3 skips a host's IPv6 addresses, because it cannot bind their sockets to this one."""

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        super().init_poolmanager(*arguments, source_address=("0.0.0.0", 0), **options)


class _HashingReader:
    """A response body that computes the digest of what is read from it."""

    def __init__(
        self, source: urllib3.response.BaseHTTPResponse, alive: Callable[[], None]
    ) -> None:
        self._source = source
        self._alive = alive
        self.digest = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        self._alive()
        # Do not decode: some registries send a compressed layer with a Content-Encoding.
        data = self._source.read(size, decode_content=False)
        self.digest.update(data)
        return data


@contextlib.contextmanager
def as_os_error() -> Iterator[None]:
    """Raise the errors of docker and urllib3 in the block as OSError, as `requests` does.

    A connection error is reported with only its host and its root cause, without the messages of
    the wrapping exceptions.
    """
    try:
        yield
    except requests.ConnectionError as error:
        host = urllib3.util.parse_url(getattr(error.request, "url", None) or "").host
        raise OSError(f"{host or 'the registry'}: {innermost_error(error)}") from error
    except (docker.errors.DockerException, urllib3.exceptions.HTTPError) as error:
        raise OSError(str(error)) from error


def _proxy_variables() -> Mapping[str, str]:
    """Return the proxy variables of the System Engine's unit.

    Users set them there, because on other machines the System Engine may pull the image.
    """
    with contextlib.suppress(HostError):  # in a chroot there is no service manager
        shown = run("systemctl", "show", "--value", "--property=Environment", SYSTEM_ENGINE_UNIT)
        variables = dict(word.partition("=")[::2] for word in shlex.split(shown))
        return {
            name: value for name, value in variables.items() if name.lower() in _PROXY_VARIABLES
        }
    return {}


def _verify_digest(digest: str, received_sha256: str) -> None:
    """Raise ValueError if the content that was requested by this digest has a different one."""
    if received_sha256 != sha256_hex(digest):
        raise ValueError(f"what came for {digest} is something else")


def sha256_hex(digest: str) -> str:
    """Return the digits of `sha256:…`; raises ValueError for another algorithm."""
    kind, _, value = digest.partition(":")
    if kind != "sha256":
        raise ValueError(f"its digest uses an unsupported algorithm: {digest}")
    return value
