"""The commands that only nodeagent and systemd run; `command_table.py` lists who runs each.

Each function passes this machine's adapters to the module that does the work.
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import add_spec_option, require_root, require_spec_file
from nodeagent.commands.parser import Parser, Run, add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, RefusedError, SpecError, UsageError

if TYPE_CHECKING:
    from nodeagent.spec.spec import Spec

log = logging.getLogger(__name__)

EXPLAIN_LIMIT_S = 25  # the agent waits for 30 s


def add_to(commands: Any) -> None:
    def add(name: str, run: Run, example: str = "") -> Parser:
        return add_command(commands, name, run, example=example or f"sudo nodeagent {name}")

    parser = add("run", run_agent, "systemctl start nodeagent")
    add_spec_option(parser)
    example = "systemctl restart nodeagent-identity.service"
    parser = add("before-daemons", run_before_daemons, example)
    add_spec_option(parser)

    parser = add("going-down", run_going_down, "sudo nodeagent going-down --reboot")
    parser.add_argument("--reboot", action="store_true", help="the machine is rebooting")

    parser = add("volumes-here", run_volumes_here)
    about = "only remove the copies that a killed job left behind"
    parser.add_argument("--tidy", action="store_true", help=about)

    parser = add("images-here", run_images_here)
    about = "unpack and remove directories, instead of working on the store"
    parser.add_argument("--directories", action="store_true", help=about)

    example = "sudo nodeagent unpause-containers 4c01db0b339c"
    parser = add("unpause-containers", run_unpause_containers, example)
    parser.add_argument("ids", nargs="*", metavar="ID", help="the id of a container")

    parser = add("send-to-restic", run_send_to_restic, "sudo nodeagent send-to-restic demo.backup")
    parser.add_argument("file", type=Path, metavar="FILE", help="a cluster backup")

    add("before-engine", run_before_engine, "systemctl restart docker.service")
    add("update-here", run_update_here, "systemctl start nodeagent-update.service")
    add("backup-here", run_backup_here)
    add("restore-here", run_restore_here)
    parser = add("wait-for-volumes", run_wait_for_volumes)
    about = "the path of the user's cluster directory, for commands in messages"
    parser.add_argument("--directory", metavar="NAME", help=about)
    add("block-volumes", run_block_volumes)
    add("identify-volumes", run_identify_volumes)
    add("guard-directories", run_guard_directories)
    add("check-directories", run_check_directories)
    parser = add("self-test", run_self_test)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add("try-storage", run_try_storage, "sudo nodeagent try-storage")
    add("install-wireguard", run_install_wireguard)
    add("wait-for-encryption", run_wait_for_encryption)
    parser = add(
        "recovery-task",
        run_recovery_task,
        """sudo nodeagent recovery-task '{"action":"survey"}'""",
    )
    parser.add_argument("task", metavar="JSON", help="the task to run")
    add("record-baseline", run_record_baseline)
    add("heartbeat-here", run_heartbeat_here)
    add("explain-failures", run_explain_failures, "nodeagent explain-failures")
    add("repair-fdb", run_repair_fdb)
    add("serve-images", run_serve_images, "systemctl start nodeagent-images.socket")


def _load_spec(arguments: argparse.Namespace) -> Spec:
    """Return the spec. A SpecError is reported to systemd, too."""
    from nodeagent.spec import spec

    require_spec_file(arguments)
    try:
        return spec.load(arguments.spec, spec.Spec)
    except SpecError as error:
        from nodeagent.machine.local_host import local_host

        local_host().systemd.notify(STATUS=f"blocked: {error.message}")
        raise


def run_agent(arguments: argparse.Namespace) -> int:
    """Run the agent until systemd stops it.

    Raises HostError when another agent runs here, and SpecError when the spec is wrong. The unit
    then stays failed (RestartPreventExitStatus=), because only an edit helps.
    """
    require_root("run")
    gc.disable()  # imported objects stay, and scanning them for garbage takes a tenth of the time
    from nodeagent.machine.process import helper_process

    node_spec = _load_spec(arguments)  # first: an image may boot before cloud-init writes one
    helper_process.start_pki_process()
    from nodeagent.agent import loop, start

    start.run(loop.local_loop(arguments.spec), node_spec)
    return Exit.OK


def run_before_engine(_arguments: argparse.Namespace) -> int:
    """Return 0 when the Engine may start; it is delayed by a minute at most."""
    require_root("before-engine")
    from nodeagent.agent.classic import cluster_store
    from nodeagent.machine.local_host import local_host

    cluster_store.prepare(local_host())
    return Exit.OK


def run_before_daemons(arguments: argparse.Namespace) -> int:
    """Return 0 when no state of another machine is left for the daemons; or raises HostError."""
    require_root("before-daemons")
    from nodeagent.agent import ordinary_boot
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.network.local_network import LocalNetwork

    files = LocalFiles()
    try:
        if ordinary_boot.is_as_recorded(files, LocalNetwork()):
            log.info("this machine has the ids and the address that its disk records")
        else:
            from nodeagent.agent import boot
            from nodeagent.machine.local_host import local_host
            from nodeagent.spec import spec

            boot.prepare(spec.load(arguments.spec, spec.Spec), local_host())
    finally:  # the daemons start in any case
        if files.names(paths.DIRECTORY_DISKS):
            from nodeagent.agent.features.volumes.location import disks
            from nodeagent.machine.local_host import local_host

            disks.guard_at_boot(local_host())
    return Exit.OK


def run_going_down(arguments: argparse.Namespace) -> int:
    """Return 0 when the tasks have moved, or the machine cannot wait any longer."""
    require_root("going-down")
    from nodeagent.agent.features.drain.shutdown import drain_at_shutdown
    from nodeagent.commands.messages import say

    drain_at_shutdown(say, is_reboot=arguments.reboot)
    return Exit.OK


def run_update_here(_arguments: argparse.Namespace) -> int:
    """Return 0 once it has checked for updates, whether or not they succeeded."""
    require_root("update-here")
    from nodeagent.agent.features.updates.job import UpdateJob
    from nodeagent.commands.update import spec_with_updates
    from nodeagent.machine.linux.apt import Apt
    from nodeagent.machine.local_host import local_host

    host = local_host()
    spec = spec_with_updates(host)
    UpdateJob(spec, host, Apt(host.clock)).run()
    return Exit.OK


def run_backup_here(_arguments: argparse.Namespace) -> int:
    from nodeagent.commands.backup import local_backup_job

    job = local_backup_job()
    with job.host.files.try_lock(paths.BACKUP_LOCK) as is_ours:
        if is_ours:
            job.run_due_tasks()
    return Exit.OK


def run_heartbeat_here(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features import heartbeat
    from nodeagent.commands.backup import local_backup_job
    from nodeagent.machine.network import http_download

    local = local_backup_job("heartbeat-here")
    heartbeat.run_job(local.spec, local.host, http_download.call_secret_url)
    return Exit.OK


def run_restore_here(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.converge.cycle import apply_change
    from nodeagent.agent.features.cluster_backups.cluster_restore import Restorer
    from nodeagent.commands.backup import local_backup_job

    job = local_backup_job()
    if not job.spec.is_server:
        raise RefusedError("only servers restore a cluster: workers rejoin automatically")
    Restorer(job.host, job.tools, apply_change).run(lambda: local_backup_job().spec)
    return Exit.OK


def run_volumes_here(arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes.backup import group_backup
    from nodeagent.agent.features.volumes.volume_job import VolumeJob
    from nodeagent.commands.backup import local_backup_job
    from nodeagent.machine.volumes.containers import VolumeEngine

    local = local_backup_job()
    with local.host.files.try_lock(paths.VOLUMES_LOCK) as is_ours:
        if is_ours:
            group_backup.remove_copies(local.host)  # there may be some after a power cut, too
        if is_ours and not arguments.tidy:
            VolumeJob(local.spec, local.host, VolumeEngine()).run_due_tasks()
    return Exit.OK


def run_images_here(arguments: argparse.Namespace) -> int:
    """Return 0 once the job has written its report, whatever that says."""
    require_root("images-here")
    from nodeagent.machine.host_wrappers import without_sd_notify
    from nodeagent.machine.local_host import local_host

    host = without_sd_notify(local_host())
    if arguments.directories:
        from nodeagent.agent.features.images import directories_job

        directories_job.run(host)
    else:
        from nodeagent.agent.features.images.store_job import StoreJob
        from nodeagent.agent.steps import node_spec
        from nodeagent.machine.image_store.store import ClusterImages

        StoreJob(node_spec.load(host), host, ClusterImages()).run()
    return Exit.OK


def run_unpause_containers(arguments: argparse.Namespace) -> int:
    require_root("unpause-containers")
    from nodeagent.machine.volumes.containers import VolumeEngine

    VolumeEngine().unpause(arguments.ids)
    return Exit.OK


def run_send_to_restic(arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.cluster_backups import image_backups
    from nodeagent.agent.features.volumes.backup import repositories
    from nodeagent.commands.backup import local_backup_job

    local, file = local_backup_job(), Path(os.path.abspath(arguments.file))
    repositories.send_cluster_backup(local.spec, local.host, file)
    image_backups.send(local.spec, local.host, file)
    return Exit.OK


def run_try_storage(_arguments: argparse.Namespace) -> int:
    """Test the storage. Standard input has a line with its address, then any new credentials."""
    from nodeagent.agent.features.volumes.backup import repositories
    from nodeagent.commands.backup import local_backup_job

    local = local_backup_job()
    address, _, credentials = sys.stdin.read().partition("\n")
    repositories.try_storage(local.spec, local.host, address, credentials)
    return Exit.OK


def run_wait_for_volumes(arguments: argparse.Namespace) -> int:
    from nodeagent.agent.operations.restore import waiting
    from nodeagent.commands.backup import local_backup_job
    from nodeagent.commands.messages import say
    from nodeagent.shared.backups import restore_advice

    local = local_backup_job()
    directory = arguments.directory or restore_advice.directory_name(local.spec)
    waiting.until_cluster_is_restored(local.spec, local.host, directory, say)
    return Exit.OK


def run_block_volumes(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes.transfer import awaited
    from nodeagent.commands.backup import local_backup_job

    local = local_backup_job()
    awaited.BlockVolumes(tuple(awaited.observe(local.spec, local.host).awaited)).apply(local.host)
    return Exit.OK


def run_identify_volumes(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes.location import identity
    from nodeagent.commands.backup import local_backup_job

    identity.identify_all(local_backup_job().host)
    return Exit.OK


def run_guard_directories(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes.location import bind_mounts
    from nodeagent.commands.backup import local_backup_job

    local = local_backup_job()
    bind_mounts.guard(local.spec, local.host)
    return Exit.OK


def run_check_directories(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes.location import bind_mounts
    from nodeagent.commands.backup import local_backup_job

    local = local_backup_job()
    bind_mounts.answer_checks(local.spec, local.host)
    return Exit.OK


def run_self_test(arguments: argparse.Namespace) -> int:
    """Return 0 once there is a result, even if it is a failure; raises HostError."""
    require_root("self-test")
    from nodeagent.core import json_records
    from nodeagent.diagnose import self_test
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.probes.local_probes import LocalProbes

    result = self_test.run_when_possible(LocalProbes(), LocalFiles(), SystemClock())
    if arguments.json:
        print(json_records.dump(result))
    return Exit.OK


def run_install_wireguard(_arguments: argparse.Namespace) -> int:
    require_root("install-wireguard")
    from nodeagent.agent.features.encryption import PACKAGES
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.apt import Apt
    from nodeagent.machine.linux.files import LocalFiles

    Apt(SystemClock()).install_missing(PACKAGES)
    for program in (paths.WG, paths.NFT):
        if not LocalFiles().exists(program):  # or the agent would start this again at once
            raise HostError("find", program, "it is installed in another directory")
    return Exit.OK


def run_wait_for_encryption(_arguments: argparse.Namespace) -> int:
    require_root("wait-for-encryption")
    from nodeagent.agent.features.encryption_coordinator import wait_until_switched
    from nodeagent.machine.local_host import local_host
    from nodeagent.shared.records.encryption_records import MESSAGES
    from nodeagent.spec import spec

    print(MESSAGES[wait_until_switched(spec.load(paths.SPEC, spec.Spec), local_host())])
    return Exit.OK


def run_recovery_task(arguments: argparse.Namespace) -> int:
    """Print a survey as JSON, or run another task; raises UsageError if the task is unknown."""
    require_root("recovery-task")
    from functools import partial

    from nodeagent.agent.converge.cycle import apply_change
    from nodeagent.agent.operations.recover import recovery_tasks
    from nodeagent.agent.steps import node_spec
    from nodeagent.core import json_records
    from nodeagent.machine.local_host import local_host
    from nodeagent.shared.records.recovery_records import SURVEYS, RecoveryTask

    task = json_records.parse(RecoveryTask, arguments.task)
    if task is None:
        raise UsageError("this release does not know that task: upgrade it")
    host = local_host()
    spec = node_spec.load(host)
    if task.action in SURVEYS:
        survey = recovery_tasks.survey(spec, host, task.action)
        print(json_records.dump(survey))
    else:
        recovery_tasks.carry_out(spec, host, task, partial(print, flush=True), apply_change)
    return Exit.OK


def run_record_baseline(_arguments: argparse.Namespace) -> int:
    """Return 0, whether the node is healthy or not."""
    require_root("record-baseline")
    from nodeagent.diagnose.baseline.record import record_under_lock

    _compile_missing_bytecode()
    record_under_lock(ignores_baseline=False)
    return Exit.OK


def _compile_missing_bytecode() -> None:
    """Compile the modules that lack bytecode, which the agent cannot do itself.

    That is needed after the first boot, and with a newer Python.
    """
    from nodeagent.agent.install import running_program
    from nodeagent.machine.local_host import local_host

    program = running_program()
    if program.is_self_contained:
        local_host().files.compile(program.source)


def run_explain_failures(_arguments: argparse.Namespace) -> int:
    """Read the Swarm's state from standard input, and print the reason codes of its failures.

    Workers have written a part of the input, so it is read without root's privileges.
    """
    from nodeagent.diagnose.services.failing import answer
    from nodeagent.machine.process.privileges import become_nobody

    become_nobody(EXPLAIN_LIMIT_S)
    try:
        print(answer(sys.stdin.read()))
    except ValueError as error:
        raise HostError("read", "the Swarm's state", error) from error
    return Exit.OK


def run_serve_images(_arguments: argparse.Namespace) -> int:
    """Return 0 when no image has been requested for a while."""
    if os.environ.get("LISTEN_PID") != str(os.getpid()):  # sd_listen_fds(3)
        command = f"systemctl start {paths.IMAGES_SOCKET_UNIT}"
        raise RefusedError("only systemd can run this command:", command)
    from nodeagent.machine.image_store import endpoint

    endpoint.run()
    return Exit.OK


def run_repair_fdb(_arguments: argparse.Namespace) -> int:
    """Run until the process is stopped; return 0 when the node is paused."""
    require_root("repair-fdb")
    from nodeagent.agent.features.overlay_fdb_job import FdbRepairer
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.swarm.overlay import KernelOverlays

    FdbRepairer(KernelOverlays(), LocalFiles(), SystemClock()).run()
    return Exit.OK
