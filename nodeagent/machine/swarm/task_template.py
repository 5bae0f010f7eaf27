"""What a service's spec says about each of its tasks: the Engine's `TaskTemplate` and its parts."""

from __future__ import annotations

import posixpath
from collections import Counter

from nodeagent.core.json_records import (
    JsonView,
    attribute,
    flag,
    mapping,
    number,
    seconds,
    text,
    texts,
    views,
)
from nodeagent.machine.model import JsonObject

SECRETS_DIRECTORY = "/run/secrets"

# The Engine's defaults for a health check (moby daemon/health.go).
DEFAULT_HEALTH_INTERVAL_S = 30.0
DEFAULT_HEALTH_TIMEOUT_S = 30
DEFAULT_HEALTH_RETRIES = 3


class Mount(JsonView):
    kind = text("Type", "bind")  # bind | volume | tmpfs | cluster | …
    source = text("Source")  # a path on the node, or a volume's name; "" if it has none
    target = text("Target")
    is_read_only = flag("ReadOnly")
    volume_labels = mapping("VolumeOptions.Labels")
    driver = text("VolumeOptions.DriverConfig.Name")
    driver_options = mapping("VolumeOptions.DriverConfig.Options")


class FileReference(JsonView):
    """A secret or a config, and the file in which a container gets it."""

    _secret_name = text("SecretName")
    _config_name = text("ConfigName")
    target = text("File.Name")  # may be relative; "" if it is not given as a file
    uid = text("File.UID", "0")
    gid = text("File.GID", "0")
    mode = number("File.Mode")

    @property
    def name(self) -> str:
        return self._secret_name or self._config_name

    @property
    def kind(self) -> str:
        return "secret" if self._secret_name else "config"

    @property
    def path(self) -> str:
        """Where the container has it."""
        return posixpath.join(SECRETS_DIRECTORY if self._secret_name else "/", self.target)


class NetworkReference(JsonView):
    network_id = text("Target")
    aliases = texts("Aliases")


class HealthCheck(JsonView):
    """A value of 0 stands for that of the image, or else for the Engine's default."""

    test = texts("Test")  # ["NONE"] turns the image's check off
    start_period_s = seconds("StartPeriod")
    interval_s = seconds("Interval")
    timeout_s = seconds("Timeout")
    retries = number("Retries")


class Platform(JsonView):
    os = text("OS")
    architecture = text("Architecture")


class _GenericResource(JsonView):
    counted_kind = text("DiscreteResourceSpec.Kind")
    count = number("DiscreteResourceSpec.Value")
    named_kind = text("NamedResourceSpec.Kind")  # of one resource, such as a certain GPU


class Resources(JsonView):
    """What a node has, or what a task reserves or is limited to."""

    memory_bytes = number("MemoryBytes")
    nano_cpus = number("NanoCPUs")
    _generic = views("GenericResources", _GenericResource)

    @property
    def generic(self) -> Counter[str]:
        """The amount of each generic resource, by its kind."""
        amounts: Counter[str] = Counter()
        for each in self._generic:
            amounts[each.counted_kind or each.named_kind] += each.count if each.counted_kind else 1
        return amounts


class TaskTemplate(JsonView):
    """The template in a service's spec, or the copy of it that a task was created with."""

    container = mapping("ContainerSpec")  # to be compared as a whole
    image = text("ContainerSpec.Image")  # with its digest, if the client has resolved it
    labels = mapping("ContainerSpec.Labels")
    environment = texts("ContainerSpec.Env")
    arguments = texts("ContainerSpec.Args")
    hostname = text("ContainerSpec.Hostname")
    user = text("ContainerSpec.User")
    groups = texts("ContainerSpec.Groups")
    working_directory = text("ContainerSpec.Dir")
    is_read_only = flag("ContainerSpec.ReadOnly")
    mounts = views("ContainerSpec.Mounts", Mount)
    secrets = views("ContainerSpec.Secrets", FileReference)
    configs = views("ContainerSpec.Configs", FileReference)
    extra_hosts = texts("ContainerSpec.Hosts")
    has_dns_settings = flag("ContainerSpec.DNSConfig")
    health_check = attribute("ContainerSpec.Healthcheck", HealthCheck)
    stop_grace_period_s = seconds("ContainerSpec.StopGracePeriod")
    networks = views("Networks", NetworkReference)
    log_driver = text("LogDriver.Name")
    limits = attribute("Resources.Limits", Resources)
    reservations = attribute("Resources.Reservations", Resources)
    constraints = texts("Placement.Constraints")
    platforms = views("Placement.Platforms", Platform)
    max_replicas_per_node = number("Placement.MaxReplicas")  # 0: no limit
    restart_condition = text("RestartPolicy.Condition", "any")  # none | on-failure | any
    max_restarts = number("RestartPolicy.MaxAttempts")  # 0: no limit
    restart_delay_s = seconds("RestartPolicy.Delay", 5.0)  # swarmkit api/defaults/service.go
    force_update = number("ForceUpdate")  # `docker service update --force` increments it

    @property
    def mounted_paths(self) -> list[str]:
        """Where a container has its mounts, secrets and configs."""
        files = [file.path for file in (*self.secrets, *self.configs)]
        return [*files, *(mount.target for mount in self.mounts)]

    @property
    def settings(self) -> JsonObject:
        """Its keys and those of its container's spec, as one flat object."""
        return {**self.data, **self.container, "ContainerSpec": None}

    def is_same_as(self, other: TaskTemplate, *, but_for: str = "") -> bool:
        """Whether they are equal, apart from one key. Only a service's has the key `Runtime`."""
        keys = {*self.data, *other.data} - {"Runtime", but_for}
        return all((self.data.get(key) or None) == (other.data.get(key) or None) for key in keys)
