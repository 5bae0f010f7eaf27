"""The services of a native Swarm and their tasks, as a manager reports them.

A service's spec is also kept in the Engine's own JSON: an update has to send every field that was
read, including those that later Engines add.
"""

from __future__ import annotations

import posixpath
from collections import Counter

from nodeagent.core.json_records import (
    JsonView,
    attribute,
    flag,
    is_present,
    mapping,
    number,
    seconds,
    text,
    texts,
    views,
)
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.docker.timestamps import read_time

STACK_LABEL = "com.docker.stack.namespace"
#: Labels of a service that runs once: shared/jobs.py.
JOB_LABEL = "nodeagent.job"
JOB_RESULT_LABEL = "nodeagent.job-result"
ONE_OFF_LABEL = "nodeagent.one-off"  # of the service in which `exec --new` runs a command
ADDED_LABEL = "nodeagent.added"  # shared/added_settings.py
#: The states in which a task holds its node's ports and reservations.
ON_NODE_STATES = ("assigned", "accepted", "preparing", "ready", "starting", "running")


SECRETS_DIRECTORY = "/run/secrets"
DEFAULT_STOP_GRACE_S = 10.0  # swarmkit api/defaults/service.go

# The Engine's defaults for a health check (moby daemon/health.go).
DEFAULT_HEALTH_INTERVAL_S = 30.0
DEFAULT_HEALTH_TIMEOUT_S = 30
DEFAULT_HEALTH_RETRIES = 3

_SHORT_DIGEST_LENGTH = len("sha256:") + 12


# -- Task templates


# From this version on, the Engine binds an ingress port as it does a container's. Before, its
# firewall rules came before any listener (https://github.com/moby/moby/commit/75cbc89f6e).
BINDS_INGRESS_PORTS_SINCE = (29, 8)


class Port(JsonView):
    published = number("PublishedPort")  # in a spec, 0 lets the Swarm choose
    target = number("TargetPort")
    protocol = text("Protocol", "tcp")
    mode = text("PublishMode", "ingress")  # ingress | host


class VirtualIp(JsonView):
    network_id = text("NetworkID")
    address = attribute("Addr", lambda address: str(address or "").partition("/")[0])


class NetworkReference(JsonView):
    network_id = text("Target")
    aliases = texts("Aliases")


class FileReference(JsonView):
    """A secret or a config, and the file in which a container receives it."""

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
        """The file's path in the container."""
        return posixpath.join(SECRETS_DIRECTORY if self._secret_name else "/", self.target)


class HealthCheck(JsonView):
    """A value of 0 stands for that of the image, or else for the Engine's default."""

    test = texts("Test")  # ["NONE"] turns the image's check off
    start_period_s = seconds("StartPeriod")
    start_interval_s = seconds("StartInterval")
    interval_s = seconds("Interval")
    timeout_s = seconds("Timeout")
    retries = number("Retries")

    @property
    def is_on(self) -> bool:
        return bool(self.test) and self.test[0] != "NONE"


class Mount(JsonView):
    kind = text("Type", "bind")  # bind | volume | tmpfs | cluster | …
    source = text("Source")  # a path on the node, or a volume's name; "" if it has none
    target = text("Target")
    is_read_only = flag("ReadOnly")
    volume_labels = mapping("VolumeOptions.Labels")
    driver = text("VolumeOptions.DriverConfig.Name")
    driver_options = mapping("VolumeOptions.DriverConfig.Options")
    subpath = text("VolumeOptions.Subpath")
    propagation = text("BindOptions.Propagation")

    @property
    def is_anonymous(self) -> bool:
        return self.kind == "volume" and not self.source

    @property
    def path(self) -> str:
        """Its target, in the form in which the Engine compares targets."""
        return posixpath.normpath(self.target)

    @property
    def data_name(self) -> str:
        return data_name(self.source)


def data_name(source: str) -> str:
    """Return the name of a mount's data in records and backups; "" for the root directory.

    The Engine cleans a path in the same way, without looking at its links.
    """
    if not source.startswith("/"):
        return source.rstrip("/")
    return posixpath.normpath(f"/{source.lstrip('/')}").rstrip("/")


class Platform(JsonView):
    os = text("OS")
    architecture = text("Architecture")


class _GenericResource(JsonView):
    counted_kind = text("DiscreteResourceSpec.Kind")
    count = number("DiscreteResourceSpec.Value")
    named_kind = text("NamedResourceSpec.Kind")  # of one resource, such as a certain GPU


class Resources(JsonView):
    """A node's resources, or a task's reservations or limits."""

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
    def has_health_check(self) -> bool:
        """Whether it is known to have one. Only `deploy` records that its image has."""
        check = self.health_check
        return check.is_on if check.test else ADDED_LABEL in self.labels

    @property
    def mounted_paths(self) -> list[str]:
        """The paths of a container's mounts, secrets and configs."""
        files = [file.path for file in (*self.secrets, *self.configs)]
        return [*files, *(mount.target for mount in self.mounts)]

    @property
    def settings(self) -> JsonObject:
        """Its keys and those of its container's spec, as one flat object."""
        return {**self.data, **self.container, "ContainerSpec": None}

    def is_same_as(self, other: TaskTemplate, *, but_for: str = "") -> bool:
        """Whether they are equal, apart from one key. Only a service's template has `Runtime`."""
        keys = {*self.data, *other.data} - {"Runtime", but_for}
        return all((self.data.get(key) or None) == (other.data.get(key) or None) for key in keys)


# -- Services


class SwarmService(JsonView):
    """One entry of `GET /services`."""

    id = text("ID")
    version = number("Version.Index")  # an update is rejected if the service has changed since
    created_at = attribute("CreatedAt", read_time)
    updated_at = attribute("UpdatedAt", read_time)
    spec = mapping("Spec")
    name = text("Spec.Name")
    labels = mapping("Spec.Labels")
    template = attribute("Spec.TaskTemplate", TaskTemplate)
    previous_template = attribute("PreviousSpec.TaskTemplate", TaskTemplate)
    update_order = text("Spec.UpdateConfig.Order", "stop-first")
    update_monitor_s = seconds("Spec.UpdateConfig.Monitor")
    endpoint_mode = text("Spec.EndpointSpec.Mode", "vip")  # vip | dnsrr
    ports = views("Spec.EndpointSpec.Ports", Port)
    allocated_ports = views("Endpoint.Ports", Port)  # with the numbers that the Swarm has chosen
    virtual_ips = views("Endpoint.VirtualIPs", VirtualIp)
    _networks_of_old_clients = views("Spec.Networks", NetworkReference)  # before API 1.25

    _is_replicated_service = is_present("Spec.Mode.Replicated")
    _is_global_service = is_present("Spec.Mode.Global")
    _is_global_job = is_present("Spec.Mode.GlobalJob")
    _is_replicated_job = is_present("Spec.Mode.ReplicatedJob")
    _replicas = number("Spec.Mode.Replicated.Replicas")
    _completions = number("Spec.Mode.ReplicatedJob.TotalCompletions", -1)
    _max_concurrent = number("Spec.Mode.ReplicatedJob.MaxConcurrent", 1)
    job_iteration = number("JobStatus.JobIteration.Index")

    # updating | paused | completed | rollback_started | …; "": none since the spec was written
    update_state = text("UpdateStatus.State")
    update_message = text("UpdateStatus.Message")
    update_started_at = attribute("UpdateStatus.StartedAt", read_time)
    update_completed_at = attribute("UpdateStatus.CompletedAt", read_time)

    # The Engine counts tasks only for `GET /services?status=true`.
    has_task_counts = flag("ServiceStatus")
    running_tasks = number("ServiceStatus.RunningTasks")
    desired_tasks = number("ServiceStatus.DesiredTasks")
    completed_tasks = number("ServiceStatus.CompletedTasks")

    @classmethod
    def with_spec(cls, spec: JsonObject | None) -> SwarmService:
        """Return a service that has nothing but this spec, in order to read the spec."""
        return cls({"Spec": spec})

    @property
    def previous(self) -> JsonObject | None:
        """The spec that a rollback would restore."""
        return self.data.get("PreviousSpec")

    @property
    def stack(self) -> str:
        return str(self.labels.get(STACK_LABEL, ""))

    @property
    def networks(self) -> list[NetworkReference]:
        return self.template.networks or self._networks_of_old_clients

    @property
    def is_job(self) -> bool:
        """Whether it is one of the Swarm's jobs or of ours, or a service that has been retired."""
        return self.is_swarm_job or JOB_LABEL in self.labels or self.is_retired

    @property
    def is_swarm_job(self) -> bool:
        return self._is_replicated_job or self._is_global_job

    @property
    def is_retired(self) -> bool:
        """Whether it has run once, and now has a result in place of its tasks."""
        return JOB_RESULT_LABEL in self.labels and self._is_replicated_service and not self.replicas

    @property
    def is_one_off(self) -> bool:
        return ONE_OFF_LABEL in self.labels

    @property
    def is_replicated(self) -> bool:
        """Whether it has replicas, and is not a job."""
        return self._is_replicated_service and not self.is_job

    @property
    def is_global(self) -> bool:
        return self._is_global_service or self._is_global_job

    @property
    def replicas(self) -> int:
        """The desired number of tasks, or of completions for a job; 0 if it is global."""
        if not self._is_replicated_job:
            return self._replicas
        return self._max_concurrent if self._completions < 0 else self._completions

    @property
    def is_stopped(self) -> bool:
        """Whether it should have tasks but none is running; False if listed without task counts."""
        return not self.is_job and self.running_tasks == 0 < self.desired_tasks

    @property
    def is_updating(self) -> bool:
        return self.update_state in ("updating", "rollback_started")

    @property
    def is_paused(self) -> bool:
        return self.update_state in ("paused", "rollback_paused")

    @property
    def is_rolled_back(self) -> bool:
        """Whether the last change of its spec was a rollback."""
        return self.update_state.startswith("rollback")

    @property
    def was_rolled_back_by_swarm(self) -> bool:
        """The updater then drops the previous spec, which `docker service rollback` does not."""
        return self.is_rolled_back and not self.previous

    @property
    def has_new_endpoint(self) -> bool:
        """Whether the last change of its spec has changed its ports or its endpoint mode."""
        if self.previous is None:
            return False
        before = self.with_spec(self.previous)
        return (before.endpoint_mode, before.ports) != (self.endpoint_mode, self.ports)

    def is_of_last_run(self, task: SwarmTask) -> bool:
        """Whether a task of a job is not from an earlier run; True for any other service."""
        if self.is_swarm_job or not self.is_job:
            return task.job_iteration == self.job_iteration
        is_removed = task.desired_state == "remove"
        return task.template.force_update == self.template.force_update and not is_removed

    def is_current(self, task: SwarmTask) -> bool:
        """Whether a task has the template that the service has now."""
        return task.template.is_same_as(self.template)


def with_force_update(spec: JsonObject, value: int) -> JsonObject:
    return {**spec, "TaskTemplate": {**nested_object(spec, "TaskTemplate"), "ForceUpdate": value}}


def with_constraints(service: SwarmService, constraints: list[str], limit: int = 0) -> JsonObject:
    """Return a service's spec with only these constraints, and any new limit of tasks per node."""
    placement = {**nested_object(service.template.data, "Placement"), "Constraints": constraints}
    if limit:
        placement["MaxReplicas"] = limit
    return {**service.spec, "TaskTemplate": {**service.template.data, "Placement": placement}}


# -- Tasks


class NetworkAttachment(JsonView):
    """A network of a task."""

    network_id = text("Network.ID")
    network_name = text("Network.Spec.Name")
    is_ingress = flag("Network.Spec.Ingress")
    subnets = views("Network.IPAMOptions.Configs", lambda pool: str(pool.get("Subnet") or ""))
    addresses = texts("Addresses")  # each with its prefix length

    @property
    def address(self) -> str:
        """The task's first address, without its prefix length; "" if it has none."""
        return self.addresses[0].partition("/")[0] if self.addresses else ""


class SwarmTask(JsonView):
    """One entry of `GET /tasks`. Its times are in s since 1970.

    https://docs.docker.com/engine/swarm/how-swarm-mode-works/swarm-task-states/
    """

    id = text("ID")
    version = number("Version.Index")  # it grows with each write, whatever the clocks do
    service_id = text("ServiceID")
    slot = number("Slot")  # which replica it is; the task that replaces it has the same slot
    job_iteration = number("JobIteration.Index")
    node_id = text("NodeID")  # "" while it is not scheduled
    template = attribute("Spec", TaskTemplate)
    attachments = views("NetworksAttachments", NetworkAttachment)
    created_at = attribute("CreatedAt", read_time)  # by a manager's clock
    updated_at = attribute("UpdatedAt", read_time)  # likewise
    desired_state = text("DesiredState")  # ready | running | complete | shutdown | remove
    state = text("Status.State", "new")  # pending | preparing | starting | running | failed | …
    state_since = attribute("Status.Timestamp", read_time)  # by its node's clock
    message = text("Status.Message")
    error = text("Status.Err")  # why it is not scheduled, or has failed
    container_id = text("Status.ContainerStatus.ContainerID")
    exit_code = number("Status.ContainerStatus.ExitCode")
    ports = views("Status.PortStatus.Ports", Port)  # those that it publishes in host mode

    @property
    def is_wanted(self) -> bool:
        """Whether the Swarm still wants it to run."""
        return self.desired_state in ("ready", "running") or self.is_wanted_by_job

    @property
    def is_wanted_by_job(self) -> bool:
        """The desired state of a job's task is `complete` from the start, even while it runs."""
        return self.desired_state == "complete"

    @property
    def is_running(self) -> bool:
        """Whether it is running and should be. Its health check, if any, has passed."""
        return self.is_wanted and self.state == "running"

    @property
    def has_container(self) -> bool:
        """Whether its container has started and has not ended, even if it is being stopped."""
        return self.state in ("starting", "running")

    @property
    def is_active(self) -> bool:
        """Whether it is running, or is being scheduled or started."""
        return self.is_wanted and self.state in ("new", "pending", *ON_NODE_STATES)

    @property
    def has_ended(self) -> bool:
        """Whether it completed, failed or was rejected, as opposed to being shut down."""
        return self.state in ("complete", "failed", "rejected")

    @property
    def has_run(self) -> bool:
        """A task that fails keeps its last state's message (swarmkit agent/exec/controller.go)."""
        return self.state == "complete" or self.message == "started"

    @property
    def lifetime_s(self) -> float:
        """The time from its creation to its last change, including the restart delay."""
        return self.updated_at - self.created_at


def short_image(image: str) -> str:
    """Return an image with 12 digits of its digest. A whole digest does not fit into a line."""
    name, at, digest = image.partition("@")
    return f"{name}{at}{digest[:_SHORT_DIGEST_LENGTH]}"
