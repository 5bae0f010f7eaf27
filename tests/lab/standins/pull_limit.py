"""Debian's nginx before the lab's registry, which limits anonymous pulls as Docker Hub does.

It hands out tokens, and lets one request a minute pass for the anonymous one: too few for a pull.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.lab.rig import host, images
from tests.lab.rig.lab import GATEWAY, Lab, is_listening_on
from tests.lab.standins import registry

PORT = 5444
ENDPOINT = f"{GATEWAY}:{PORT}"
EXPLANATION = "You have reached your unauthenticated pull rate limit"
#: For the images below this path, a refusal has `Retry-After: 3600`.
FOR_AN_HOUR = f"{ENDPOINT}/hour"
_SUITE = "bookworm"
_BODY = json.dumps({"errors": [{"code": "TOOMANYREQUESTS", "message": EXPLANATION}]})
_CONFIG = f"""
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    log_format short '$status $request_uri';
    access_log requests short;
    map_hash_bucket_size 128;
    map $http_authorization $token {{
        "Basic {base64.b64encode(registry.ACCOUNT.encode()).decode()}" account;
        default anonymous;
    }}
    map $http_authorization $limited {{ "Bearer account" ""; default $remote_addr; }}
    map $request_uri $retry_after {{ ~^/v2/hour/ 3600; default ""; }}
    limit_req_zone $limited zone=pulls:1m rate=1r/m;
    server {{
        listen {ENDPOINT} ssl;
        ssl_certificate registry.pem;
        ssl_certificate_key registry.pem;
        location = /token {{ return 200 '{{"token": "$token"}}'; }}
        location /v2/ {{
            add_header WWW-Authenticate 'Bearer realm="https://{ENDPOINT}/token"' always;
            if ($http_authorization = "") {{ return 401; }}
            limit_req zone=pulls;
            limit_req_status 429;
            error_page 429 @refused;
            proxy_buffering off;
            proxy_pass https://{registry.ENDPOINT};
        }}
        location @refused {{
            add_header Retry-After $retry_after always;
            return 429 '{_BODY}';
        }}
    }}
}}
"""


def _program() -> Path:
    """Debian's nginx, without the service that its package would start on the box."""

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-nginx-") as scratch:
            [package] = images.download(["nginx"], _SUITE, Path(scratch))
            host.run("dpkg-deb", "--extract", package, Path(scratch) / "tree", timeout_s=60)
            shutil.move(Path(scratch) / "tree/usr/sbin/nginx", part)

    return images.stored("nginx-bin", [_SUITE], build)


@contextlib.contextmanager
def started(lab: Lab, directory: Path) -> Iterator[Path]:
    """Limit the open registry in `directory`; gives the file with a line for each request."""
    config = directory / "nginx.conf"
    config.write_text(_CONFIG, "utf-8")
    command = (_program(), "-p", directory, "-c", config, "-e", "stderr")
    lab.start("pull-limit", *command, listens=lambda pid: is_listening_on(pid, "tcp", PORT))
    try:
        yield directory / "requests"
    finally:
        lab.stop("pull-limit")
