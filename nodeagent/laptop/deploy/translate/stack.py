"""Translates a whole project, and reports everything that is wrong with it at once.

The specs are those that `docker stack deploy` would send, so that a running stack does not restart.
docs/compose.md lists the differences.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.specs import (
    IMAGE_LABEL,
    BuildPolicy,
    FileSpec,
    PullPolicy,
    ServiceSpec,
    StackSpecs,
)
from nodeagent.laptop.deploy.translate import (
    files,
    networks,
    ports,
    scheduling,
    security,
    templates,
)
from nodeagent.laptop.deploy.translate.container import container_spec
from nodeagent.laptop.deploy.translate.dependencies import awaited_to_complete, dependencies
from nodeagent.laptop.deploy.translate.entries import Entry, Findings, dns_name_fault, fields
from nodeagent.laptop.deploy.translate.keys import check_keys
from nodeagent.laptop.deploy.translate.local_directories import LocalDirectories
from nodeagent.laptop.deploy.translate.mounts import file_system, required_paths
from nodeagent.machine.model import JsonObject
from nodeagent.shared.volumes.mounts import SharedStorage

_PULL_POLICIES: dict[str, PullPolicy] = {
    **dict.fromkeys(("missing", "if_not_present", "never"), "missing"),
    **dict.fromkeys(("always", "build", "refresh", "daily", "weekly"), "always"),
}


def translate(project: Project) -> StackSpecs:
    """Return the specs; raises SpecError with all problems that can be found without a cluster."""
    specs, findings = examine(project)
    problems = findings.problems
    if findings.fixable:
        count = len(set(findings.fixable.values()))
        share = f"{count} of these problems" if count < len(problems) else "this"
        message = f"an override file can fix {share}: add --print-fixes to print it"
        problems = [*problems, Problem(str(project.paths[0]), None, "", message)]
    if problems:
        raise SpecError(tuple(problems))
    return specs


def examine(project: Project) -> tuple[StackSpecs, Findings]:
    """Return the specs, which are incomplete if there are problems, and the findings."""
    findings = Findings(problems=list(project.problems), notes=list(project.notes))
    root = Entry(project, findings, (), project.model)
    check_keys(root)
    _check_not_empty(root)
    templates.check_names(root)
    directories = LocalDirectories(root)
    services, local_files = _services(root["services"], directories)
    network_specs = networks.network_specs(root["services"])
    file_specs = [*_declared_files(root, services), *local_files]
    specs = StackSpecs(
        name=project.name,
        services=services,
        networks=network_specs,
        files=file_specs,
        external_volumes=[each.scoped_name for each in root["volumes"] if each["external"]],
        inactive_services=[f"{project.name}_{key}" for key in project.inactive_services],
        notes=_notes(findings),
        directories=directories.packer.images,
    )
    if findings.problems:
        # Only the cluster knows whether an external volume or a bind mount is local.
        findings.problems += specs.two_writers(SharedStorage(tuple(specs.external_volumes), ("/",)))
    findings.problems = _in_order(findings.problems)
    return specs, findings


def _check_not_empty(root: Entry) -> None:
    """A stack without services is never meant: with `--prune`, it would remove all of them."""
    if root["services"] or root.project.problems:
        return
    if root.project.inactive_services:
        message = "every service has a profile, and none of them is selected"
        root["services"].refuse(message, "add --profile NAME")
    else:
        hint = "check the file; to remove a stack, use nodeagent undeploy"
        root["services"].refuse("has no services", hint)


def _services(
    entries: Entry, directories: LocalDirectories
) -> tuple[list[ServiceSpec], list[FileSpec]]:
    """Return the services, and the files that replace their bind mounts."""
    stack = entries.project.name
    edges = dependencies(entries)
    awaited = awaited_to_complete(edges)
    links = networks.link_aliases(entries)
    published = ports.PublishedPorts(entries)
    services = []
    local_files: dict[tuple[str, str], FileSpec] = {}
    for entry in entries:
        is_implied_job = entry.key in awaited and not scheduling.is_job(entry)
        mounts = file_system(entry, directories)
        local_files |= {(file.kind, file.name): file for file in mounts.files}
        attached = networks.attachments(entry, links)
        container = container_spec(entry, networks.names_in(attached)) | mounts.fields
        spec = _service_spec(entry, container, attached, is_implied_job=is_implied_job)
        spec["EndpointSpec"] = published.endpoint_spec(entry)
        spec["Labels"] |= ports.loopback_label(entry)
        service = ServiceSpec(
            key=entry.key,
            place=entry.place,
            spec=spec,
            depends_on={f"{stack}_{key}": how for key, how in edges[entry.key].items()},
            is_implied_job=is_implied_job,
            has_restart=entry["restart"].is_set or entry["deploy"]["restart_policy"].is_set,
            pull_policy=_pull_policy(entry["pull_policy"]),
            build_policy=_build_policy(entry),
            required_paths=required_paths(entry),
            local_volumes=mounts.volumes,
            own_replicas=entries.project.own_replicas.get(entry.key),
        )
        services.append(service)
    return services, list(local_files.values())


def _pull_policy(policy: Entry) -> PullPolicy:
    if str(policy.value).startswith("every_"):
        return "always"
    return _PULL_POLICIES.get(policy.choice(tuple(_PULL_POLICIES)) or "", "default")


def _build_policy(service: Entry) -> BuildPolicy:
    if not service["build"].is_set:
        return "never"
    if not service["image"]:
        return "only"
    return "always" if service["pull_policy"].value == "build" else "if_missing"


def _service_spec(
    service: Entry, container: JsonObject, attached: list[JsonObject], *, is_implied_job: bool
) -> JsonObject:
    name, deploy = f"{service.project.name}_{service.key}", service["deploy"]
    if fault := dns_name_fault(name):
        service.refuse(fault, "give the service a short name of letters, digits, - and _")
    security.check_ipc(service)
    if scheduling.is_job(service) and deploy["update_config"].is_set:
        message = "a job cannot have an update_config"
        deploy["update_config"].refuse(message, "remove it", is_fixable=True)
    logging = service["logging"]
    log_driver = fields(Name=logging["driver"].value, Options=logging["options"].value or None)
    spec = fields(
        Name=name,
        Labels=deploy["labels"].stack_labels() | {IMAGE_LABEL: container.get("Image", "")},
        Mode=scheduling.mode(service, is_implied_job=is_implied_job),
        TaskTemplate=fields(
            ContainerSpec=container,
            Resources=scheduling.resources(service),
            RestartPolicy=scheduling.restart_policy(service, is_implied_job=is_implied_job),
            Placement=scheduling.placement(service),
            Networks=attached,
            LogDriver=log_driver if logging.is_set else None,
        ),
    )
    if is_implied_job:
        return spec
    return spec | fields(
        UpdateConfig=scheduling.update_config(deploy["update_config"]),
        RollbackConfig=scheduling.update_config(deploy["rollback_config"]),
    )


def _declared_files(root: Entry, services: Sequence[ServiceSpec]) -> list[FileSpec]:
    specs: list[FileSpec] = []
    templates = [each.service.template for each in services]
    used = [file for each in templates for file in (*each.configs, *each.secrets)]
    for kind in files.KINDS:
        specs += files.file_specs(root, kind, {file.name for file in used if file.kind == kind})
    return specs


def _notes(findings: Findings) -> list[str]:
    notes = list(dict.fromkeys(findings.notes))
    if findings.ignored_keys:
        keys = ", ".join(sorted(findings.ignored_keys))
        notes.insert(0, f"Ignoring keys that have no effect in a Swarm: {keys}.")
    return notes


def _in_order(problems: Iterable[Problem]) -> list[Problem]:
    return sorted(dict.fromkeys(problems), key=lambda problem: (problem.file, problem.line or 0))
