"""Explains why a single task was rejected, has failed or has ended, and how to fix it.

This module recognises the errors of pulling the image and of creating, attaching and starting the
container. mounts.py recognises those of its mounts, and exits.py explains a program that has run.
"""

from __future__ import annotations

import re
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import PortHolder, excerpt, printable
from nodeagent.core import error_texts, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.engine.facts import innermost_error
from nodeagent.diagnose.services.exits import (
    explain_exit,
    explain_health,
    explain_out_of_memory,
    with_peer_details,
)
from nodeagent.diagnose.services.failures import (
    Explanation,
    FailedTask,
    on_node,
    update_command,
)
from nodeagent.diagnose.services.mounts import (
    explain_mount,
    explain_outdated_volume,
    with_file_details,
)
from nodeagent.diagnose.services.task_context import (
    DIAGNOSE,
    MAX_ERROR_IN_CAUSE,
    PROGRAM_SETTINGS,
    KnownError,
    TaskContext,
)
from nodeagent.diagnose.services.variables import odd_variables
from nodeagent.machine.docker import image_names
from nodeagent.machine.image_store import references
from nodeagent.shared.findings import Remedy
from nodeagent.shared.fixes import A_SERVER, safe

MAX_VARIABLES = 5


def explain_failed_task(failed: FailedTask) -> Explanation:
    """Return the explanation of a task, which is a general one if its error is not known."""
    task = TaskContext(failed)
    found = with_peer_details(task, with_file_details(task, _explain(task)))
    found = _with_odd_variables(task, found)
    if failed.node.role != "worker":
        return found
    source = f"how the task has ended is what the worker {task.node} reports"
    return replace(found, evidence=(*found.evidence, source))


def _with_odd_variables(task: TaskContext, found: Explanation) -> Explanation:
    """Add suspicious variables to the evidence, and the most likely culprit to the cause."""
    odd = list(odd_variables(task.template.environment, task.template.mounted_paths))
    if not odd or not found.kind.startswith(("exit-", "log-", "health-check-failed")):
        return found
    log = " ".join(task.log_lines)
    likely = [each for each in odd if each.may_explain(found.kind, log)]
    likely.sort(key=lambda each: each.name not in log and not each.is_fault)
    odd = list(dict.fromkeys((*likely, *odd)))[:MAX_VARIABLES]
    lines = [printable(f"its variable {each.name} {each.problem}") for each in odd]
    if likely:
        found = replace(found, cause=f"{found.cause}: {lines.pop(0)}")
    advice = () if found.kind == "log-setting-missing" else (printable(odd[0].advice),)
    return replace(found, evidence=(*lines, *advice, *found.evidence))


def _explain(task: TaskContext) -> Explanation:
    """The order matters, since an error may fit several patterns.

    A lack of memory also makes health checks fail, and the Swarm gives an unhealthy container an
    exit code.
    """
    return (
        _explain_pull(task)
        or explain_out_of_memory(task)
        or explain_health(task)
        or explain_exit(task)
        or task.explain_known(NODE_LIMITS)
        or task.explain_known(PROGRAM_ERRORS)
        or task.explain_known(LOG_DRIVER_ERRORS)
        or explain_outdated_volume(task)
        or explain_mount(task)
        or _explain_network(task)
        or task.explain_known(SETTING_ERRORS)
        or task.explain_known(NODE_ERRORS)
        or _explain_unknown(task)
    )


def _explain_unknown(task: TaskContext) -> Explanation:
    error = innermost_error(task.error)
    if not error:
        cause = f"its task on {task.node} has ended without an error"
        return task.explanation("task-ended", cause, look=[DIAGNOSE])
    return task.explanation(
        "start-failed",
        f"{task.node} cannot start its container: {excerpt(error, MAX_ERROR_IN_CAUSE)}",
        task.quoted_error if len(error) > MAX_ERROR_IN_CAUSE else "",
        remedy=task.rollback(),
        look=[DIAGNOSE],
    )


# -- Creating and starting the container
#
# The wordings are those of moby daemon/{create,start,daemon_unix,oci_linux}.go, daemon/logger/ and
# daemon/pkg/oci/caps/, swarmkit's template/, containerd's runtime, and runc's libcontainer/.

_PROGRAM = r'exec: "(?P<program>[^\s"]+)'
_LOG_DRIVER = ("LogDriver",)
_SHOW_LOG_DRIVERS = ("docker info -f '{{.LoggingDriver}} {{.Plugins.Log}}'", "docker plugin ls")

#: These can be the end of any other error, and are then its cause.
NODE_LIMITS = (
    KnownError(
        "node-limit-keys",
        f"(?i){error_texts.NO_KEYS}",
        "$node has reached the kernel's limit on keys, of which each container takes one",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "node-limit-namespaces",
        f"(?i){error_texts.NO_NAMESPACES}",
        "$node has reached the kernel's limit on namespaces",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "node-limit-space",
        f"(?i){error_texts.DISK_FULL}",
        "$node has run out of disk space or inodes, or of a kernel resource with the same error",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "node-limit",
        f"(?i){error_texts.NO_OPEN_FILES}|{error_texts.NO_PROCESSES}|{error_texts.NO_MEMORY}"
        "|temporarily unavailable|exchange full|no buffer space|all ports are allocated",
        "a limit is reached on $node: $error",
        look=(DIAGNOSE,),
        settings=("Resources", "Ulimits"),
    ),
)

#: A log driver's error may have the words of a network's or a mount's, so these come before those.
LOG_DRIVER_ERRORS = (
    KnownError(
        "log-driver-missing",
        r"no log driver named '(?P<driver>[^']+)'",
        "the log driver $driver is not installed on $node",
        "every node that may run the service needs it",
        look=_SHOW_LOG_DRIVERS,
        settings=_LOG_DRIVER,
    ),
    KnownError(
        "log-driver-missing",
        r"looking up logging plugin (?P<driver>[^\s:]+(?::[\w.-]+)?)",
        "the log driver $driver is not installed or not enabled on $node",
        "every node that may run the service needs the plugin",
        look=_SHOW_LOG_DRIVERS,
        settings=_LOG_DRIVER,
    ),
    KnownError(
        "log-driver-unreachable",
        r"logging driver.*(dial |lookup |connection refused|timeout)",
        "the log driver on $node does not reach its server, so the container may not start",
        "the Engine connects from the node, where the names of services do not resolve; fluentd "
        "starts without its server if the option fluentd-async is true",
        settings=_LOG_DRIVER,
    ),
    KnownError(
        "log-driver-options",
        r"unknown log opt|logger: |logging driver|log(ging)? (driver|opt)|max-(size|file)",
        "the log driver on $node refuses its options, or cannot start with them",
        "they are the service's, or else those in engine.options of the node's spec",
        look=_SHOW_LOG_DRIVERS,
        settings=_LOG_DRIVER,
    ),
)

PROGRAM_ERRORS = (
    KnownError(
        "program-with-arguments",
        _PROGRAM + r' [^"]*.*(not found|no such file)',
        "$node takes the whole command line, `$program …`, for the name of a program",
        "give the program and each argument as items of a list, or run the line with `sh -c`",
        settings=PROGRAM_SETTINGS,
    ),
    KnownError(
        "program-is-option",
        r'exec: "-.*not found',
        "the command begins with an option, which $node takes for the program",
        "the image has no entrypoint, so the command has to begin with the program",
        settings=PROGRAM_SETTINGS,
    ),
    KnownError(
        "program-not-found",
        r'exec: "(?P<program>[^\s"=]+).*(not found|no such file|not a directory)',
        "the program $program does not exist in the container on $node",
        "correct the command or the entrypoint, or add the program to the image $image; a mount "
        "hides what the image has at its target",
        settings=PROGRAM_SETTINGS,
    ),
    KnownError(
        "program-not-executable",
        _PROGRAM + r".*(permission denied|is a directory)",
        "the program $program is not executable in the container on $node",
        "it needs `chmod +x` in the image or in the mount's source, or mode 0555 if it is a config",
        settings=PROGRAM_SETTINGS,
    ),
)

SETTING_ERRORS = (
    KnownError(
        "user-unknown",
        r"[Uu]nable to find (?P<what>user|group) (?P<name>[^\s:]+)",
        "the $what $name does not exist in the image $image on $node",
        "names are looked up in the image and not on the node: give a number instead",
        settings=("User", "Groups", "Image"),
    ),
    KnownError(
        "working-directory",
        r"chdir to cwd|Cannot mkdir|working directory",
        "the working directory cannot be used in the container on $node",
        "it has to be an absolute path of a directory that the container's user may enter",
        settings=("Dir", "User", "Image", "Mounts"),
    ),
    KnownError(
        "sysctl-not-allowed",
        r'sysctl "(?P<name>[^"]+)" (is )?not (in a separate|allowed)',
        "the sysctl $name belongs to all of $node, and cannot be set for a container",
        "remove it from the service, and set it in /etc/sysctl.d on the nodes",
        settings=("Sysctls", "Networks"),
    ),
    KnownError(
        "sysctl-invalid",
        r"/proc/sys/|sysctl",
        "the kernel of $node does not have a sysctl of the service, or refuses its value",
        "some exist only for the whole node, or only once a module is loaded",
        settings=("Sysctls",),
    ),
    KnownError(
        "ulimit-refused",
        r"[ru]limit",
        "$node cannot give the container one of its ulimits",
        "the soft limit may not exceed the hard one, nor nofile the node's fs.nr_open; the ulimits "
        "are the service's, or else default-ulimits in engine.options",
        look=("sysctl fs.nr_open", "systemctl show containerd.service | grep ^Limit"),
        settings=("Ulimits",),
    ),
    KnownError(
        "capability-refused",
        r"unknown capability|invalid Cap(Add|Drop)|apply caps|capabilit",
        "$node does not know, or cannot grant, one of the service's capabilities",
        settings=("CapabilityAdd", "CapabilityDrop"),
    ),
    KnownError(
        "resource-limit-invalid",
        r"[Mm]inimum memory|[Rr]ange of CPUs|NanoCPUs|cpu\.(max|cfs_quota)|[Mm]emory ?swap",
        "$node refuses the service's limit on memory or processors",
        "memory needs at least 6 MB and a unit, and CPUs are between 0.01 and the node's number",
        look=("nproc",),
        settings=("Resources",),
    ),
    KnownError(
        "killed-at-start",
        r"cannot start a container that has stopped|init.*signal: killed",
        "its container on $node was killed before the program began",
        "a memory limit of a few MB does that, and so does a node without free memory",
        look=(DIAGNOSE,),
        settings=("Resources",),
    ),
    KnownError(
        "template-invalid",
        r"expanding (?P<what>env|hostname|mount)",
        "a template in the service's $what cannot be expanded on $node",
        "the Swarm takes {{…}} for a Go template, which knows only .Service, .Node and .Task",
        settings=("Env", "Hostname", "Mounts"),
    ),
    KnownError(
        "image-name-invalid",
        r"invalid reference format|image required",
        "$node cannot use `$image` as the name of an image",
        "a variable in the stack's file may have been empty: `docker stack deploy` reads no .env",
        settings=("Image",),
    ),
    KnownError(
        "gpu-unavailable",
        r"nvidia|could not select device driver|CDI device",
        "$node cannot give the container its GPU or device",
        "the node needs the device's driver and its container toolkit",
        settings=("Resources", "Env", "Image"),
    ),
)

#: With these errors, the node cannot start any container, or any container of this image.
NODE_ERRORS = (
    KnownError(
        "node-fault",
        f"(?i){error_texts.READ_ONLY}|{error_texts.DISK_FAILED}|cgroup|apparmor|seccomp|selinux"
        "|/attr/(exec|keycreate)",
        "$node cannot start its container: $error",
        look=(DIAGNOSE,),
        settings=("Resources", "Privileges"),
    ),
    KnownError(
        "image-damaged",
        r"overlay2|overlay mount|layer does not exist|snapshot|content digest|RW ?[Ll]ayer",
        "the files of the image $image are damaged or cannot be mounted on $node",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "node-runtime",
        r"start shim|containerd[-.]|ttrpc|runtime name|runc.{0,2}: |runc did not|docker-init",
        "containerd or runc does not work on $node",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "container-removed",
        r"container destroyed|No such container|marked for removal",
        "its container was removed on $node by something other than the Swarm",
        "a job that removes unused containers may have done it",
        look=("docker events --since 1h --until 0s --filter event=destroy",),
    ),
)


# -- Pulling the image
#
# Up to Engine 29 such a task says only "No such image", and the pull's error is in the node's log.
# Later Engines make it the task's error (moby daemon/cluster/executor/container/controller.go). The
# wordings are those of moby daemon/internal/distribution/errors.go and daemon/containerd/
# image_pull.go, containerd's core/remotes/docker/, the registry API's error codes, and Go's
# net/http.

DOCKER_HUB = "Docker Hub"


_PULL_ERROR = (
    r"https?://\S+/v2/|pull access denied|manifest (for|unknown)|no matching manifest"
    r"|failed to resolve reference|toomanyrequests|failed to (register|extract) layer"
    r"|error pulling image|error from registry|^(unauthorized|denied|unknown blob)\b"
    r"|no match for platform|^repository \S+ not found|httpReadSeeker|GetImageBlob"
)
_LOGIN_MISSING = r"no basic auth credentials|anonymous token|[Uu]nauthenticated request"
_LOGIN_REFUSED = (
    r"(?i)token (has |is )?expired|(incorrect|invalid) username|HTTP Basic: Access denied"
    r"|bad credential|authentication failed|failed to fetch oauth token"
)
_LOGIN_WANTED = r"(?i)unauthorized|\bdenied\b|forbidden|authentication required|insufficient_scope"
_MAY_NOT_EXIST = "repository does not exist"
_WRONG_PLATFORM = (
    r"no matching manifest|no match for platform|cannot be used on this platform"
    r"|does not (match|provide) the specified platform"
)
_NO_SPACE_FOR_PULL = KnownError(
    "pull-no-space",
    f"(?i){error_texts.DISK_FULL}",
    "$node has no disk space left for the image $image",
    look=(DIAGNOSE, "docker system df"),
)

# The registry was not reached, or its answer could not be used.
_TRANSFER_ERRORS = (
    _NO_SPACE_FOR_PULL,
    KnownError(
        "pull-rate-limit",
        r"toomanyrequests|Too Many Requests|rate limit",
        "$node cannot pull $image: it has reached the rate limit of $registry",
        "the limit is reset after a while; it is higher with a login, which `docker service update "
        "--with-registry-auth` passes to the nodes",
    ),
    KnownError(
        "pull-platform",
        _WRONG_PLATFORM,
        "the image $image is not built for the platform of $node, $platform",
        "build it for that platform too, or keep the service off such nodes with a constraint on "
        "node.platform.arch",
        look=("docker manifest inspect $image",),
        settings=("Image",),
    ),
    KnownError(
        "pull-plain-http",
        r"HTTP response to HTTPS client|does not look like a TLS handshake",
        "$node cannot pull $image: $registry speaks plain HTTP, and the Engine wants HTTPS",
        "give the registry a certificate, or list $registry under insecure-registries in "
        "engine.options of every node's spec",
    ),
    KnownError(
        "pull-certificate-untrusted",
        r"x509: certificate signed by unknown authority",
        "$node cannot pull $image: it does not trust the certificate of $registry",
        "every node needs the certificate of the registry's CA as "
        "/etc/docker/certs.d/$registry/ca.crt",
    ),
    KnownError(
        "pull-certificate-invalid",
        r"x509: |tls: ",
        "$node cannot pull $image: the certificate of $registry is not valid for it",
        "the certificate has to name the registry's host, and be valid by the node's clock",
        look=("date -u",),
    ),
    KnownError(
        "pull-proxy",
        r"proxyconnect|Proxy Authentication Required",
        "$node cannot pull $image: its Engine's HTTP proxy does not let it through",
        look=("docker info -f '{{.HTTPProxy}} {{.HTTPSProxy}} {{.NoProxy}}'",),
    ),
    KnownError(
        "pull-dns",
        r"lookup (?P<host>\w[\w.-]*)",
        "$node cannot pull $image: the name $host does not resolve there",
        "the Engine asks the node's DNS, which does not know the names of Swarm services",
        look=(DIAGNOSE,),
        settings=("Image",),
    ),
    KnownError(
        "pull-loopback",
        r"dial tcp (127\.[\d.]+|\[::1\]):\d+",
        "$node cannot pull $image: $registry means each node itself, and no registry answers there",
        "name the registry by an address that all nodes reach",
    ),
    KnownError(
        "pull-unreachable",
        r"dial tcp|[Tt]imeout|deadline exceeded|connection reset|request canceled|\bEOF\b",
        "$node cannot pull $image: it does not reach $registry",
        "the registry is down, or a firewall, a missing route or a missing proxy is in the way",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "pull-registry-error",
        r"status(?: code)?\b.{0,200}\b5\d\d\b|Bad Gateway|Service Unavailable",
        "$node cannot pull $image: $registry answers with a server error",
    ),
    KnownError(
        "pull-unusable-image",
        r"failed to (register|extract) layer|verification failed|unknown blob|unexpected commit"
        r"|unsupported (media|manifest)|[Ss]chema ?1|manifest version 2, schema 1",
        "$node cannot unpack the image $image",
        "the image is damaged in the registry, or has a format that this Engine does not read: "
        "build and push it again",
        look=(DIAGNOSE,),
        settings=("Image",),
    ),
)
_NOT_FOUND_ERRORS = (
    KnownError(
        "pull-unknown-repository",
        r"repository \S+ not found|name unknown|repository name not known",
        "$node cannot pull $image: $registry has no such repository",
        "correct the name, or push the image: the Swarm does not copy images between nodes",
        settings=("Image",),
    ),
    KnownError(
        "pull-unknown-digest",
        r"@sha256:\w+:? not found",
        "$node cannot pull $image: $registry no longer has the digest to which the service is tied",
        "`docker service update --with-registry-auth --image $image` takes what the tag means now",
        settings=("Image",),
    ),
    KnownError(
        "pull-unknown-tag",
        r"manifest unknown|not found|\b404\b",
        "$node cannot pull $image: $registry has no image with this name and tag",
        "correct the tag, or push the image: the Swarm does not copy images between nodes",
        settings=("Image",),
    ),
)
# Of an image in the cluster's own store, which has no logins, and which the node itself serves.
_CLUSTER_PULL_ERRORS = (
    _NO_SPACE_FOR_PULL,
    KnownError(
        "pull-platform",
        _WRONG_PLATFORM,
        "its image is not built for the platform of $node, $platform",
        "deploy $stack again, which builds it for the nodes that the cluster has now",
    ),
    KnownError(
        "cluster-image-endpoint",
        r"connection refused",
        "$node cannot pull its image: nodeagent does not serve the cluster's images there",
        "the node's nodeagent may be older than this feature, or its socket unit is stopped",
        look=(f"systemctl status {paths.IMAGES_SOCKET_UNIT}", DIAGNOSE),
    ),
    KnownError(
        "cluster-image-lost",
        r"manifest unknown|unknown blob|blob unknown|not found|\b404\b",
        "$node cannot pull its image: no server that it reaches has it",
        "start any server that is down; if all are running, deploy $stack again",
    ),
)


def _explain_pull(task: TaskContext) -> Explanation | None:
    """Return why the node lacks the image; None if the task has failed for another reason."""
    error = printable(task.report.pull_error)
    if "No such image" not in task.error:
        is_pull_error = re.search(_PULL_ERROR, task.error) or (error and error == task.error)
        if task.state != "rejected" or not is_pull_error:
            return None
        error = task.error
    if task.image.startswith("sha256:"):
        return _local_image(task, "an image that is named by its id is never pulled")
    if references.image_digest(task.template.image):
        return _explain_cluster_pull(task, error)
    if not error:
        return _unknown_pull_error(task)
    quote = f"the pull's error: {innermost_error(error)}"
    values = {"registry": _registry(task.image), "platform": _platform(task)}
    # Nothing says whether the registry has it, and a name like this is what a local build gets.
    if values["registry"] == DOCKER_HUB and "@" not in task.template.image:
        may_be_local = (
            f"the image is not on {task.node}; if it was built on a node and never pushed, "
            "build it again, and keep it in a registry"
        )
    else:
        may_be_local = ""
    return (
        task.explain_known(_TRANSFER_ERRORS, error, quote, may_be_local, **values)
        or _explain_login(task, error, quote)
        or task.explain_known(_NOT_FOUND_ERRORS, error, quote, **values)
        or task.explanation(
            "pull-failed",
            f"{task.node} cannot pull {task.image}: {innermost_error(error)}",
            remedy=task.rollback("Image"),
            look=[DIAGNOSE],
        )
    )


def _explain_cluster_pull(task: TaskContext, error: str) -> Explanation:
    """Explain a pull of an image that `deploy` has sent; `error` is "" if it is not known."""
    quote = f"the pull's error: {innermost_error(error)}" if error else ""
    values = {"platform": _platform(task), "stack": task.stack}
    known = task.explain_known(_CLUSTER_PULL_ERRORS, error, quote, **values) if error else None
    return known or task.explanation(
        "cluster-image-not-pulled",
        f"{task.node} could not get its image from the cluster's servers",
        quote,
        f"a node fetches it from TCP port {port_numbers.FILES_PORT} of any server; if `nodeagent "
        f"status` says that no server has it, deploy {task.stack} again",
        look=[DIAGNOSE],
    )


def _platform(task: TaskContext) -> str:
    platform = task.node_description.platform
    return printable(f"{platform.os or '?'}/{platform.architecture or '?'}")


def _explain_login(task: TaskContext, error: str, quote: str) -> Explanation | None:
    registry = _registry(task.image)
    note = ""
    if re.search(_LOGIN_MISSING, error):
        kind = "pull-no-login"
        reason = f"it has no login for {registry}"
    elif re.search(_LOGIN_REFUSED, error):
        kind = "pull-login-refused"
        reason = f"{registry} refuses the service's login, which is wrong or has expired"
    elif not re.search(_LOGIN_WANTED, error):
        return None
    elif registry == DOCKER_HUB and "/" not in task.image:  # official images are never private
        return _local_image(task, quote)
    elif _MAY_NOT_EXIST in error and "@" not in task.template.image:
        kind = "pull-denied"
        reason = f"{registry} has no such repository, or it is private and the node has no login"
        note = "if the image was built on one node, push it: the Swarm does not copy images"
    else:
        kind = "pull-login-wanted"
        reason = f"it has no login that {registry} accepts: none was passed, or it has expired"
    login = "docker login" if registry == DOCKER_HUB else shell_command("docker", "login", registry)
    # A new login replaces only tasks that do not run (swarmkit orchestrator/task.go, IsTaskDirty).
    commands = (
        safe(login, place=A_SERVER),
        update_command(task.service_name, "--with-registry-auth"),
    )
    return task.explanation(
        kind,
        f"{task.node} cannot pull {task.image}: {reason}",
        quote,
        "a node pulls with the login that --with-registry-auth has stored in the service, and "
        "never with its own: give that option with every deployment",
        note,
        remedy=Remedy(commands),
    )


def _local_image(task: TaskContext, evidence: str) -> Explanation:
    cause = f"the image {task.image} is neither on {task.node} nor in a registry"
    if task.service.running_tasks and "Image" not in task.changed_settings():
        cause = (
            f"the image {task.image} is only on other nodes: {task.node} finds it in no registry"
        )
    return task.explanation(
        "image-not-in-registry",
        cause,
        evidence,
        "if the name is right, push the image to a registry and use that name, or load it on every "
        "node: the Swarm does not copy an image from the node that has built it",
        remedy=task.rollback("Image"),
    )


def _unknown_pull_error(task: TaskContext) -> Explanation:
    return task.explanation(
        "image-not-pulled",
        f"{task.node} could not pull the image {task.image} from {_registry(task.image)}",
        f"the reason is only in the Engine's log on {task.node}",
        remedy=task.rollback("Image"),
        look=["journalctl -u docker.service | grep 'pulling image failed' | tail -n 3"],
    )


def _registry(image: str) -> str:
    """Return the registry of an image, as a message calls it."""
    host = image_names.registry_of(image)
    return DOCKER_HUB if host in (image_names.DOCKER_HUB, image_names.DOCKER_HUB_API) else host


# -- Networks and ports
#
# The wordings are those of moby daemon/libnetwork/ (ipamapi, portallocator, drivers/bridge,
# drivers/overlay) and daemon/cluster/executor/container/adapter.go.

# The Engine moves a VXLAN interface into its network's namespace as soon as it has made it. One
# with such a name in the host's namespace is left over (drivers/overlay/ov_network.go).
_DELETE_LEFTOVER_VXLAN = safe(
    "ls /sys/class/net | grep -E '^vx-[0-9a-f]{6}-' | xargs -r -n 1 ip link delete"
)
_LIST_SUBNETS = (
    "docker network ls -q | xargs docker network inspect -f '{{.Name}} {{.Scope}} {{.IPAM.Config}}'"
)
_NETWORKS = ("Networks",)

_PORT_ERRORS = (
    KnownError(
        "host-port-taken",
        r":(?P<port>\d+) failed: port is already allocated",
        "port $port is taken on $node by another container",
        "stop that container, or publish another port",
        look=("docker ps --filter publish=$port",),
        settings=("Ports",),
    ),
    KnownError(
        "host-port-taken",
        r":(?P<port>\d+)(?:/\w+|:[\d.]+:\d+/\w+)?: (?:bind: )?address already in use",
        "port $port is taken on $node by another program",
        "stop that program, or publish another port",
        look=("ss -lntup sport = :$port",),
        settings=("Ports",),
    ),
)
_NETWORK_ERRORS = (
    KnownError(
        "network-pool-overlaps",
        r"Pool overlaps with other one|networks have overlapping IPv4|overlaps with",
        "the subnet of one of its networks overlaps that of another network on $node",
        "remove the other network on that node if nothing uses it, or make the service's network "
        "again with another subnet",
        look=(_LIST_SUBNETS,),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-no-subnet",
        r"non-overlapping IPv4 address pool|address pools have been fully subnetted",
        "$node has no free subnet left for a network that the task needs",
        "remove networks that nothing uses, or add default-address-pools to engine.options",
        look=(_LIST_SUBNETS, "ip route"),
    ),
    KnownError(
        "network-no-address",
        r"missing network attachments",
        "$node got no address in one of the service's networks, which is probably full",
        "each task, each service and each node takes an address: use a larger subnet, or spread "
        "the services over several networks",
        settings=_NETWORKS,
    ),
    KnownError(
        "network-no-address",
        r"[Nn]o available (IPv[46] )?addresses|could not find an available IP",
        "a network that the task needs has no free address left on $node",
        "use a larger subnet, or spread the containers over several networks",
        look=(_LIST_SUBNETS,),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-stale-endpoint",
        r"Address already in use|endpoint with name \S+ already exists|has active endpoints",
        "an earlier container still holds the task's address or name in a network on $node",
        "if it lasts, `docker network disconnect --force` removes the endpoint, and a restart of "
        "the node's Engine removes all such",
        look=("docker network ls -q -f scope=swarm | xargs docker network inspect",),
    ),
    KnownError(
        "network-name-taken",
        r"network with name (?P<network>\S+) already exists|network \S+ is ambiguous",
        "$node has a network of its own with the name of one of the service's networks",
        "remove it on that node if nothing uses it",
        look=(_LIST_SUBNETS,),
    ),
    KnownError(
        "network-config-missing",
        r'configuration network "?(?P<network>[^\s"]+)"? does not exist',
        "the network $network, from which a network of the service takes its settings, is missing "
        "on $node",
        "every node needs its own, from `docker network create --config-only`",
        settings=_NETWORKS,
    ),
    KnownError(
        "network-missing",
        r"network \S+ not found|[Nn]o such network|could not find a network",
        "one of the service's networks does not exist on $node",
        "if it was removed and made again, the service still has the old one's id: deploy it again",
        look=("docker network ls",),
        settings=_NETWORKS,
    ),
    KnownError(
        "network-vxlan-unsupported",
        r"vxlan.*not supported",
        "the kernel of $node cannot make VXLAN interfaces, which overlay networks need",
        "install the kernel's extra modules, or reboot if the running kernel's were removed",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "network-vxlan-port-taken",
        r"(vxlan|sandbox join).*address already in use",
        "another program or tunnel on $node has the UDP port of the overlay networks",
        look=("ip -details link show type vxlan", "ss -lnup"),
    ),
    KnownError(
        "network-firewall-rules",
        r"iptables|ip6tables|nftables|No chain/target/match",
        "the Engine on $node cannot add the container's firewall rules",
        "a reload of a firewall may have removed the Engine's chains",
        look=(DIAGNOSE,),
    ),
    KnownError(
        "network-join-failed",
        r"sandbox join failed|failed to (create|add) endpoint|\bveth|failed to add interface"
        r"|set up container networking|NetworkDriver\.|IpamDriver\.|cannot join secure network"
        r"|docker_gwbridge|external connectivity|gateway_\w+"
        r"|parent interface|invalid subinterface vlan name|-o parent|(mac|ip)vlan port",
        "$node cannot attach the container to one of its networks: $error",
        look=(DIAGNOSE,),
        settings=_NETWORKS,
    ),
)


def _explain_network(task: TaskContext) -> Explanation | None:
    """Return what is wrong with a port or a network; None if the task has another error."""
    if "error creating vxlan interface: file exists" in task.error:
        return task.explanation(
            "network-vxlan-left-over",
            f"a VXLAN interface left over on {task.node} blocks one of the service's networks",
            task.quoted_error,
            "if the fix finds none, it is in a namespace that only a reboot removes",
            remedy=task.repair_node(_DELETE_LEFTOVER_VXLAN),
        )
    port = task.explain_known(_PORT_ERRORS)
    if port is not None:
        return _with_port_holder(task, port)
    found = task.explain_known(_NETWORK_ERRORS)
    if found is None or not task.attachments:
        return found
    if found.kind == "network-pool-overlaps":
        found = _with_overlapping_network(task, found)
    return replace(found, evidence=(*found.evidence, f"its networks: {_network_list(task)}"))


def _with_port_holder(task: TaskContext, found: Explanation) -> Explanation:
    """Name what uses the port. Only the user knows which of the two should keep it."""
    if not task.report.port_holders:
        return found
    holder = task.report.port_holders[0]
    cause = f"port {holder.port} is taken on {task.node} by {_holder_name(holder)}"
    return replace(found, cause=cause, look=() if holder.container else found.look)


def _holder_name(holder: PortHolder) -> str:
    if holder.service:
        return f"a task of the service {holder.service}"
    if holder.container:
        return f"the container {holder.container}"
    if holder.unit == "init.scope":
        return "a socket unit of systemd"
    if holder.unit == paths.ENGINE_UNIT:
        return "the Engine itself: for the routing mesh, or in a docker-proxy that is left over"
    if holder.unit and holder.programs:
        return f"{holder.unit}, which runs {holder.programs}"
    return holder.unit or holder.programs or "another program"


def _with_overlapping_network(task: TaskContext, found: Explanation) -> Explanation:
    own_ids = {attachment.network_id for attachment in task.attachments}
    for other in task.report.networks:
        for attachment in task.attachments:
            if other.id not in own_ids and other.overlaps in attachment.subnets:
                name = printable(attachment.network_name)
                cause = (
                    f"its network {name} ({other.overlaps}) overlaps the network {other.name} "
                    f"({other.subnet}) on {task.node}"
                )
                look = on_node(
                    task.node, shell_command("docker", "network", "inspect", "--", other.name)
                )
                return replace(found, cause=cause, look=(look,))
    return found


def _network_list(task: TaskContext) -> str:
    """Return the names of the task's networks, each with its subnets."""
    networks = [" ".join([each.network_name, *each.subnets]) for each in task.attachments]
    return printable(", ".join(networks))
