"""Explains a task whose node could not pull its image.

Up to Engine 29 such a task says only "No such image", and the pull's error is in the node's log.
Later Engines make it the task's error (moby daemon/cluster/executor/container/controller.go).
The wordings are those of moby daemon/internal/distribution/errors.go and daemon/containerd/
image_pull.go, containerd's core/remotes/docker/, the registry API's error codes, and Go's net/http.
"""

from __future__ import annotations

import re
import shlex

from nodeagent.agent.features.service_failures.records import printable
from nodeagent.core import error_texts
from nodeagent.diagnose.engine.error_text import innermost_error
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    DIAGNOSE,
    KnownError,
    TaskContext,
)
from nodeagent.diagnose.service_failures.failure_types import Explanation, on_server, update_command
from nodeagent.shared.findings import Advice

DOCKER_HUB = "Docker Hub"
_DOCKER_HUB_HOSTS = ("docker.io", "index.docker.io", "registry-1.docker.io")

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

# The registry was not asked, or what it has sent was of no use.
_TRANSFER_ERRORS = (
    KnownError(
        "pull-no-space",
        f"(?i){error_texts.DISK_FULL}",
        "$node has no disk space left for the image $image",
        look=(DIAGNOSE, "docker system df"),
    ),
    KnownError(
        "pull-rate-limit",
        r"toomanyrequests|Too Many Requests|rate limit",
        "$node cannot pull $image: it has reached the rate limit of $registry",
        "the limit ends by itself; it is higher with a login, which `docker service update "
        "--with-registry-auth` passes to the nodes",
    ),
    KnownError(
        "pull-platform",
        r"no matching manifest|no match for platform|cannot be used on this platform"
        r"|does not (match|provide) the specified platform",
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


def explain_pull(task: TaskContext) -> Explanation | None:
    """Return why the node lacks the image; None if the task has failed for another reason."""
    error = printable(task.report.pull_error)
    if "No such image" not in task.error:
        is_pull_error = re.search(_PULL_ERROR, task.error) or (error and error == task.error)
        if task.state != "rejected" or not is_pull_error:
            return None
        error = task.error
    if task.image.startswith("sha256:"):
        return _local_image(task, "an image that is named by its id is never pulled")
    if not error:
        return _unknown_pull_error(task)
    quote = f"the pull's error: {innermost_error(error)}"
    platform = task.node_description.platform
    values = {
        "registry": _registry(task.image),
        "platform": printable(f"{platform.os or '?'}/{platform.architecture or '?'}"),
    }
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
    login = "docker login" if registry == DOCKER_HUB else f"docker login {shlex.quote(registry)}"
    # A new login replaces only tasks that do not run (swarmkit orchestrator/task.go, IsTaskDirty).
    commands = (on_server(login), update_command(task.service_name, "--with-registry-auth"))
    return task.explanation(
        kind,
        f"{task.node} cannot pull {task.image}: {reason}",
        quote,
        "a node pulls with the login that --with-registry-auth has stored in the service, and "
        "never with its own: give that option with every deployment",
        note,
        remedy=Advice(commands),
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
        "usually the image is private and was deployed without --with-registry-auth, its name or "
        "tag is wrong, or it was built on another node and never pushed",
        remedy=task.rollback("Image"),
        look=["journalctl -u docker.service | grep 'pulling image failed' | tail -n 3"],
    )


def _registry(image: str) -> str:
    """Return the registry of an image, by the rule of github.com/distribution/reference."""
    host, slash, _ = image.partition("/")
    is_host = "." in host or ":" in host or host == "localhost"
    return host if slash and is_host and host not in _DOCKER_HUB_HOSTS else DOCKER_HUB
