"""The spec's section `consul`: Consul's image and version, its ports' offset, its certificate."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import duration_s
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

# Consul 2 logs a warning every hour in a certificate's last 30 days, so it is renewed before them
# (https://developer.hashicorp.com/consul/docs/monitor/telemetry/certificate-expiration).
DEFAULT_SERVER_CERTIFICATE_LIFETIME = "90d"

DURATION = value_types.string_matching(r"[1-9][0-9]{0,4}[mhd]", "a duration such as 30d, 12h or 5m")

# In a node's spec, the default image stays that of the first release: if it changed, an upgrade of
# the agent would replace every Consul. In a cluster file the default is the new image, because new
# machines are created from that file and get the image's name in their spec. Consul's Community
# Edition gets fixes only in its newest version.
FIRST_CONSUL_IMAGE = "hashicorp/consul:1.21"
NEW_CONSUL_IMAGE = "hashicorp/consul:2.1.0"
TESTED_CONSUL_TAG = "1.20"  # the newest release in docs/tried.md


@frozen_dataclass(kw_only=True)
class Consul:
    """Where Consul comes from and how it runs."""

    # `unit` never appears in a file: agent/steps/consul/unit_or_container.py substitutes it for
    # `container` on a node where systemd runs the program from the image.
    runtime: Literal["container", "binary", "unit"] = spec_key(
        value_types.one_of("container", "binary"),
        "where Consul's program comes from. container: from the container image `image`; systemd "
        "runs it directly, except in a classic Swarm, where it runs in a container. binary: from "
        "the file `archive`",
        "container",
    )
    image: str = spec_key(
        value_types.IMAGE,
        "the image with Consul. `bootstrap` and `user-data` write it into each node's spec; a "
        f"node.yaml that lacks it keeps the image of release 0.1.0, {FIRST_CONSUL_IMAGE}",
        FIRST_CONSUL_IMAGE,
        documented_default=NEW_CONSUL_IMAGE,
    )
    archive: str | None = spec_key(
        value_types.LOCATION,
        "instead of the registry: a `docker save` file with the image; for runtime binary, the "
        "program or the .zip that holds it",
        None,
    )
    sha256: str | None = spec_key(
        value_types.SHA256,
        "the archive's digest; without `archive`, it comes from a server that has it, or else "
        "from the registry",
        None,
    )
    port_offset: int | None = spec_key(
        value_types.integer(1000, 9999),
        "added to all of Consul's ports, where another Consul has the usual ones; the same on all "
        "nodes, from their installation on; with a Consul before 1.14, the image's tag or the "
        "archive's name must include the version, as consul_1.8.7 does",
        None,
    )
    certificate_lifetime: str = spec_key(
        DURATION,
        "how long a server's certificate is valid; renewed at half of it",
        DEFAULT_SERVER_CERTIFICATE_LIFETIME,
    )

    @property
    def certificate_lifetime_s(self) -> int:
        return duration_s(self.certificate_lifetime)
