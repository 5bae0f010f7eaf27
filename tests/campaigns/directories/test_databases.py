"""A database in a user's directory keeps every acknowledged row, and so does its neighbour."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from nodeagent.shared.records.volume_records import location_constraint, location_label
from tests.campaigns.directories import clusters
from tests.lab.clusters import cluster
from tests.lab.rig.data_disks import Disk
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import absent_disks, volumes
from tests.lab.scenarios.bind_mounts import Database, Stack, follow, in_parallel, refusal
from tests.lab.scenarios.volumes import Owner

MACHINES = {"server1": 11, "worker1": 21, "worker2": 22}
BACK_UP = "nodeagent backup demo --now"
ADD_USER = """
useradd --create-home --password '*' anna; hostname >/home/anna/notes
install -d -o anna -m 700 /home/anna/.ssh
install -o anna -m 600 /root/.ssh/authorized_keys /home/anna/.ssh
"""


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with clusters.bootstrapped(lab, tmp_path_factory.mktemp("laptop"), MACHINES) as made:
        yield made


def refused_without_a_change(stack: Stack, node: str, command: str) -> str:
    """Return the refusal of a move or a restore, whose plan has to be refused as well."""
    owner = stack.owner

    def state() -> tuple[str, list[str]]:
        listing = f"stat -c '%n %F %i' {stack.source}* 2>/dev/null || :"
        return stack.container(owner[node]), cluster.on_all([*owner.machines.values()], listing)

    before = state()
    refusal(owner, f"{command} --plan")
    said = refusal(owner, f"{command} --yes")
    assert state() == before
    return said


def test_a_removed_stacks_directory_is_forgotten_when_it_is_deleted(owner):
    """This comes first, while worker2 has no other data that would keep it in the cluster."""
    server, worker = owner["server1"], owner["worker2"]
    stack, remove = Stack(owner, "old", "/srv/old"), "nodeagent remove demo worker2 --plan"
    stack.deploy(worker)
    stack.sh(worker, "echo kept >row")
    owner.laptop.must("nodeagent undeploy demo old --volumes --yes")
    assert worker.read("/srv/old/row") == "kept\n"
    assert "/srv/old" in refusal(owner, remove)

    worker.sh("rm -r /srv/old")
    label = location_label("/srv/old")
    wait_until(lambda: label not in server.sh("docker node inspect worker2"), 90, "no label")
    owner.laptop.must(BACK_UP)
    owner.laptop.must(remove)


# -- Cases that need no backup in advance, and run at the same time


def move_onto_another_database(owner: Owner) -> None:
    source, target = owner["worker1"], owner["worker2"]
    outer, inner = Database(owner, "outer", "/srv/s2"), Database(owner, "inner", "/srv/s2/db")
    outer.deploy(source)
    inner.deploy(target)
    task = inner.container(target)
    with outer.writing(source, target) as moved, inner.writing(target) as stayed:
        said = refused_without_a_change(outer, "worker1", "nodeagent move demo outer_db worker2")
        assert "/srv/s2/db" in said
        follow(outer, said)
    assert moved.rows <= outer.rows(target)
    assert stayed.rows <= inner.rows(target)
    assert inner.container(target) == task
    assert target.read("/srv/s2/db/pg/PG_VERSION") == "17\n"


def second_writer_under_another_name(owner: Owner) -> None:
    node = owner["worker1"]
    node.sh("mkdir /mnt/vol /mnt/bound; ln -s /mnt/vol /data; mount --bind /mnt/vol /mnt/bound")
    first, second = Database(owner, "pg1", "/mnt/vol/pg"), Database(owner, "pg2", "")
    first.deploy(node)
    task = first.container(node)
    with volumes.writing([node], "pg._db", pause_s=1) as writes:
        for second.source in ("/mnt//vol/pg/", "/mnt/bound/pg", "/data/pg"):
            said = refusal(owner, second.write(node))
            assert first.service in said
        assert node.sh("docker ps -qf name=^pg._db") == task
        follow(second, said)
        owner.laptop.must(second.command)
    assert node.sh("docker ps -qf name=^pg._db") == second.container(node)
    assert writes.rows <= second.rows(node)


def second_writer_in_dockers_directory(owner: Owner) -> None:
    node = owner["server1"]
    first = Stack(owner, "named", "files")
    first.deploy(node)
    first.sh(node, "echo kept >row")
    second = Stack(owner, "direct", "/var/lib/docker/volumes/named_files/_data")
    assert first.service in refusal(owner, second.write(node))
    assert node.sh("docker service ls -qf name=direct_") == ""


def move_of_the_homes(owner: Owner) -> None:
    source, target = owner["worker2"], owner["worker1"]
    cluster.on_all([source, target], ADD_USER)
    stack = Database(owner, "homes", "/home")
    stack.deploy(source)
    with stack.writing(source, target) as writes:
        move = "nodeagent move demo homes_db worker1"
        follow(stack, refused_without_a_change(stack, "worker2", move))
    assert writes.rows <= stack.rows(target)
    for name in ("worker1", "worker2"):
        said = owner.laptop.must(f"ssh -o BatchMode=yes anna@192.0.2.{MACHINES[name]} cat notes")
        assert said.endswith(f"{name}\nexit 0")


def move_of_a_file_without_its_parents(owner: Owner) -> None:
    source, target = owner["worker2"], owner["server1"]
    source.sh(
        "mkdir -p /srv/bert/conf; cd /srv/bert; echo kept >conf/settings; "
        "chown -R 1234:5678 .; chown 4321 conf; chmod 750 .; chmod 2770 conf"
    )
    describe = "cd /srv/bert; stat -c '%n %u:%g %a' . conf conf/settings; cat conf/settings"
    before = source.sh(describe)
    Stack(owner, "single", "/srv/bert/conf/settings").deploy(source)
    owner.laptop.must("nodeagent move demo single_app server1 --yes")
    assert target.sh(describe) == before


def move_around_a_removed_stack(owner: Owner) -> None:
    source, target = owner["worker1"], owner["server1"]
    inner, outer = Stack(owner, "gone", "/srv/around/gone"), Stack(owner, "around", "/srv/around")
    inner.deploy(source)
    inner.sh(source, "echo kept >row")
    wait_until(
        lambda: location_label(inner.source) in target.sh("docker node inspect worker1"),
        90,
        "its label",
    )
    owner.laptop.must("nodeagent undeploy demo gone --yes")
    outer.deploy(source)
    move = "nodeagent move demo around_app server1"
    follow(outer, refused_without_a_change(outer, "worker1", move).partition("Otherwise")[0])
    owner.laptop.must(f"{move} --yes")
    assert outer.sh(target, "cat gone/row") == "kept"


CASES = (
    move_around_a_removed_stack,
    move_onto_another_database,
    second_writer_under_another_name,
    second_writer_in_dockers_directory,
    move_of_the_homes,
    move_of_a_file_without_its_parents,
)


@pytest.fixture(scope="module")
def outcomes(owner, request):
    """Run the selected cases. Their output is in the set-up of the first."""
    calls = [item.callspec for item in request.session.items if hasattr(item, "callspec")]
    selected = [case for case in CASES if any(each.params.get("case") is case for each in calls)]
    with ThreadPoolExecutor(len(CASES)) as pool:
        return {case: pool.submit(case, owner) for case in selected}


@pytest.mark.parametrize("case", CASES)
def test_nothing_is_lost_by_a(case, outcomes):
    outcomes[case].result()


# -- Cases that share one backup


@pytest.fixture(scope="module")
def uploads(owner):
    disk = Disk.add(owner["worker1"], "/srv/app/uploads")
    disk.machine.sh("echo photo >/srv/app/uploads/photo")
    return disk


@pytest.fixture(scope="module")
def disk(owner):
    return Disk.add(owner["worker1"], "/mnt/data")


@pytest.fixture(scope="module")
def stacks(owner, uploads, disk):  # noqa: ARG001 - the disks are mounted first
    made = (
        Database(owner, "app", "/srv/app"),
        Database(owner, "disk", "/mnt/data/db"),
        Stack(owner, "same", "/srv//same/"),
        Stack(owner, "node", "/usr/src/app/data"),
    )
    owner["worker1"].sh("mkdir -p /usr/src/app/data")
    in_parallel(lambda stack: stack.deploy(owner["worker1"]), made)
    return {stack.name: stack for stack in made}


@pytest.fixture(scope="module")
def saved_rows(owner, stacks):
    """Take the backup, and return the rows of the stack `app` that were acknowledged before it."""
    node = owner["worker1"]
    with stacks["app"].writing(node) as writes:
        for name in ("same", "node"):
            stacks[name].sh(node, "echo saved >row")
    owner.laptop.must(BACK_UP)
    return writes.rows


def test_a_restore_leaves_a_disk_inside_the_directory_alone(owner, stacks, uploads, saved_rows):
    stack, node = stacks["app"], owner["worker1"]
    volumes.query(node, "DELETE FROM written", stack.service)
    node.sh("echo later >/srv/app/uploads/later")
    on_disk = "cd /srv/app/uploads; stat -c '%n %d %i' . *; cat photo later"
    before = node.sh(on_disk)

    move = "nodeagent move demo app_db worker2"
    assert uploads.mount_point in refused_without_a_change(stack, "worker1", move)
    said = refused_without_a_change(stack, "worker1", "nodeagent restore demo app_db")
    assert uploads.mount_point in said
    follow(stack, said)
    assert saved_rows <= stack.rows(node)
    assert stack.sh(node, "cat uploads/photo") == "photo"
    assert (uploads.is_mounted, node.sh(on_disk)) == (True, before)


@pytest.mark.usefixtures("saved_rows")
def test_a_path_with_extra_slashes_has_its_backup(owner, stacks):
    stack, node = stacks["same"], owner["worker1"]
    stack.sh(node, "echo damaged >row")
    for subject in ("volume//srv/same", "volume//srv//same/"):
        owner.laptop.must(f"nodeagent restore demo {subject} --plan")
    owner.laptop.must("nodeagent restore demo same_app --yes")
    assert stack.sh(node, "cat row") == "saved"


@pytest.mark.usefixtures("saved_rows")
def test_a_programs_directory_below_usr_is_pinned_and_backed_up(owner, stacks):
    stack = stacks["node"]
    placement = "docker service inspect -f '{{.Spec.TaskTemplate.Placement}}' node_app"
    assert location_constraint(stack.source) in owner["server1"].sh(placement)
    owner.laptop.must("nodeagent restore demo node_app --download saved")
    assert (owner.laptop.home / "saved/data/row").read_text() == "saved\n"


@pytest.mark.usefixtures("saved_rows")
def test_a_database_does_not_start_while_its_disk_is_unmounted(owner, stacks, disk):
    """Its running container keeps the disk, so the database is stopped as by a crash."""
    stack, node = stacks["disk"], disk.machine
    with stack.writing(node) as writes:
        absent_disks.wait_recorded(disk)
    task, earlier = stack.container(node), stack.started_containers(node)
    neighbour = stacks["node"].container(node)

    # A directory on the empty mount point, as a script or Compose would create it.
    node.sh(f"umount {disk.mount_point}; mkdir -p {stack.source} || :")
    absent_disks.wait_fault(owner, disk)
    node.sh(f"docker kill {task} || :")
    absent_disks.check_fault(stack, disk, earlier)
    assert stacks["node"].container(node) == neighbour

    node.sh(f"mount {disk.mount_point}")
    assert writes.rows <= stack.rows(node)
    absent_disks.wait_no_fault(owner)
    owner.laptop.must(BACK_UP)
