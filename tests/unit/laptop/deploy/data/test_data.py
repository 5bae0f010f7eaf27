"""What Compose would keep or share, a deployment on three nodes does too, or it is refused."""

from __future__ import annotations

import re
import shlex

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.deploy import Deployment
from nodeagent.laptop.deploy.on_node import LabelUpdate
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes.mounts import volume_name
from tests.unit.branches import Killed
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm, refusal

DATA = "/var/lib/db/data"
NAMED = "shop_db.var-lib-db-data"
CONCURRENT = "labels: [nodeagent.concurrent=true]"
DISPOSABLE = "labels: [nodeagent.disposable=true]"


def file(*services, top=""):
    return f"services: {{{', '.join(services)}}}\n{top}"


def db(keys="", image="db:1", name="db"):
    return f"{name}: {{image: '{image}', {keys}}}"


def app(keys="", name="app"):
    return db(keys, "app:1", name)


def on(node):
    return f"deploy: {{placement: {{constraints: [node.hostname=={node}]}}}}"


@pytest.fixture
def swarm():
    made = SimulatedSwarm(*WORKERS)
    made.contents["db:1"] = ImageContents((DATA,))
    return made


def write(swarm, service="shop_db", path=DATA):
    swarm.files_of(service, path)[0].add("row")


def follow_label_commands(swarm, said):
    for command in re.findall(r"^  nodeagent ssh demo -- (docker node .*)", said, re.MULTILINE):
        *options, node = shlex.split(command)[3:]
        assert set(options[::2]) == {"--label-add"}
        swarm.label_nodes([LabelUpdate(node, dict(each.split("=") for each in options[1::2]))])


def roll_back(swarm, **options):
    deployment = swarm.deployment(file(app()))
    history = rollback.known_history("shop", swarm.read_releases("shop"), swarm.listing)
    release = history.releases[0]
    stack = rollback.specs_of("shop", release, swarm.listing)
    request = type(deployment.request)(
        stack, ["rollback"], True, 120, print, rollback_to=release, **options
    )
    Deployment(request, swarm, deployment.directory, swarm.clock, print).run(swarm.listing)


# -- Anonymous volumes

FORMS = ["", f"volumes: [{DATA}]", f"volumes: [{DATA}/]", "volumes: ['data:/var/lib/db']"]


@pytest.mark.parametrize("keys", FORMS)
def test_an_anonymous_volume_survives_an_update(swarm, keys):
    swarm.deploy(file(db(keys)))
    assert f"The anonymous volume of shop_db at {DATA} is kept as the volume {NAMED}." in swarm.said
    write(swarm)
    swarm.deploy(file(db(f"user: other, {keys}")))
    assert swarm.files_of("shop_db", DATA) == [{"row"}]
    assert "anonymous" not in str(swarm.said)
    assert swarm.deploy(file(db(f"user: other, {keys}"))) == []


def test_the_names_of_anonymous_volumes_are_stable_and_distinct():
    service = SwarmService.with_spec({"Name": "shop_db"})
    paths = ["/a/b", "/a-b", "/a b", "/a.b", "/é", "/è", "/a" * 50, "/b" + "/a" * 50]
    names = [volume_name(service.name, path) for path in paths]
    assert names[:2] == ["shop_db.a-b", "shop_db.a-b--" + names[1][-8:]]
    assert len(set(names)) == len(paths)
    assert all(re.fullmatch(r"[A-Za-z0-9_.-]{1,100}", name) for name in names)


@pytest.mark.parametrize(
    "keys",
    [
        DISPOSABLE,
        "deploy: {mode: replicated-job}",
        f"volumes: [{{type: volume, target: {DATA}, volume: {{{DISPOSABLE}}}}}]",
        f"tmpfs: [{DATA}], volumes: [/tmp, /var/cache/db]",
    ],
)
def test_a_disposable_volume_stays_anonymous(swarm, keys):
    [change] = swarm.plan(file(db(keys))).services
    assert [mount.source for mount in change.service.template.mounts if mount.source] == []
    assert change.service.template.constraints == []


@pytest.mark.parametrize(
    ("keys", "contents", "words"),
    [
        ("", ImageContents((DATA,), (DATA,)), "would hide the files that its image has there"),
        ("deploy: {replicas: 2}", ImageContents((DATA,)), "would be shared by its replicas"),
        (f"scale: 2, {CONCURRENT}", ImageContents((DATA,)), "would be shared by its replicas"),
        ("deploy: {update_config: {order: start-first}}", ImageContents((DATA,)), "two writers"),
    ],
)
def test_the_user_chooses_if_an_anonymous_volume_cannot_simply_be_kept(
    swarm, keys, contents, words
):
    swarm.contents["db:1"] = contents
    said = refusal(swarm, file(db(keys)))
    assert words in said
    assert f"To discard it, write `{DISPOSABLE}`" in said


def test_both_printed_choices_work_for_a_path_with_the_images_files(swarm):
    swarm.contents["db:1"] = ImageContents((DATA,), (DATA,))
    said = refusal(swarm, file(db("volumes: ['other:/other']")))
    keep, definition, discard = re.findall(r"`(?:- )?([^`]+)`", said)
    for item, names in ((keep, 2), (discard, 1)):
        text = file(db(f"volumes: ['other:/other', {item}]"), top=f"volumes: {{{definition}}}")
        assert len(swarm.plan(text).volumes.records) == names


@pytest.mark.parametrize(
    ("before", "after"),
    [*((each, each) for each in FORMS), ("", f"volumes: ['own:{DATA}']"), ("", "user: other")],
)
def test_the_data_of_a_running_task_is_carried_over(swarm, before, after):
    swarm.put_with_dockers_client(file(db(before)))
    write(swarm)
    [node] = swarm.nodes_of("shop_db")
    swarm.deploy(file(db(after)))
    assert (swarm.nodes_of("shop_db"), swarm.files_of("shop_db", DATA)) == ([node], [{"row"}])
    assert "is carried over" in str(swarm.said)
    assert swarm.held == []


def test_each_node_of_a_global_service_keeps_its_own_data(swarm):
    text = file(db("deploy: {mode: global}"))
    swarm.put_with_dockers_client(text)
    for number, files in enumerate(swarm.files_of("shop_db", DATA)):
        files.add(str(number))
    swarm.deploy(text)
    assert [swarm.disks[node][NAMED] for node in swarm.nodes] == [{"0"}, {"1"}, {"2"}]


@pytest.mark.parametrize("step", ["label_nodes", "hold_volume", "scale_to_zero", "carry_volume"])
def test_a_deployment_that_is_killed_while_it_carries_is_continued(swarm, monkeypatch, step):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    change = getattr(swarm, step)

    def change_and_die(*arguments):
        change(*arguments)
        raise Killed(step)

    monkeypatch.setattr(swarm, step, change_and_die)
    with pytest.raises(Killed):
        swarm.deploy(file(db()))
    monkeypatch.undo()
    swarm.deploy(file(db()))
    assert (swarm.files_of("shop_db", DATA), swarm.held) == ([{"row"}], [])


def interrupt_and_scale_up(swarm):
    """Leave what a deployment does that is killed once the service has stopped."""
    node = swarm.nodes[swarm.nodes_of("shop_db")[0]]
    swarm.hold_volume(node, swarm.list_nodes([node])[node.name].anonymous[0])
    swarm.scale_to_zero("shop_db")
    swarm.put_with_dockers_client(file(db()))


def crash(swarm):
    swarm.crash("shop_db")


@pytest.mark.parametrize("stop", [interrupt_and_scale_up, crash])
def test_a_stopped_tasks_data_is_carried_if_its_successor_has_none(swarm, stop):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    stop(swarm)
    swarm.deploy(file(db()))
    assert (swarm.files_of("shop_db", DATA), swarm.held) == ([{"row"}], [])


@pytest.mark.parametrize("stop", [interrupt_and_scale_up, crash])
@pytest.mark.parametrize("kept", ["row", "new"])
def test_the_user_chooses_between_a_stopped_tasks_data_and_its_successors(swarm, stop, kept):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    stop(swarm)
    swarm.files_of("shop_db", DATA)[0].add("new")
    said = refusal(swarm, file(db()))
    if kept == "row":
        [key] = re.findall(r"^  nodeagent deploy demo f --switch-data (\S+)$", said, re.MULTILINE)
        swarm.deploy(file(db()), switching=[f"shop_{key}"])
    else:
        volume, node = re.findall(r"docker volume rm -f (\S+)  # on (\w+)", said)[-1]
        del swarm.disks[node][volume]
        swarm.deploy(file(db()))
    assert (swarm.files_of("shop_db", DATA), swarm.held) == ([{kept}], [])


def test_no_option_chooses_among_several_stopped_tasks(swarm):
    swarm.put_with_dockers_client(file(db()))
    for _ in range(2):
        write(swarm)
        crash(swarm)
    said = refusal(swarm, file(db()), switching=["shop_db"])
    assert (said.count("cp -aT"), "--switch-data" in said) == (2, False)


def test_a_service_with_the_data_of_a_stopped_task_is_not_pruned(swarm):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    crash(swarm)
    assert "of a stopped task" in refusal(swarm, file(app()), prune=True)


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        ("", db(f"volumes: ['/srv/db:{DATA}']"), f"have /srv/db at {DATA}"),
        ("", db(image="db:2"), f"have no lasting volume at {DATA}"),
        ("scale: 2", db(), f"have the volume {NAMED} at {DATA}"),
    ],
)
def test_data_that_cannot_be_carried_is_not_replaced(swarm, before, after, words):
    swarm.put_with_dockers_client(file(db(before)))
    for files in swarm.files_of("shop_db", DATA):
        files.add("row")
    assert f"{words}, instead of the data in its anonymous volume" in refusal(swarm, file(after))


def test_a_task_on_a_node_that_does_not_answer_is_not_replaced(swarm):
    swarm.put_with_dockers_client(file(db(on("birch"))))
    swarm.silent.add("birch")
    assert "make birch reachable" in refusal(swarm, file(db(on("birch"))))


def test_a_service_with_data_in_an_anonymous_volume_is_not_pruned(swarm):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    assert "Docker would delete the data of shop_db" in refusal(swarm, file(app()), prune=True)


def test_a_rollback_to_a_release_with_an_anonymous_volume_keeps_the_data(swarm):
    swarm.put_with_dockers_client(file(db()))
    write(swarm)
    swarm.deploy(file(db(f"user: other, volumes: ['own:{DATA}']")))
    roll_back(swarm)
    assert swarm.listing.by_name["shop_db"].template.user == ""
    assert swarm.files_of("shop_db", DATA) == [{"row"}]


# -- Bind mounts

BIND = f"volumes: ['/srv/db:{DATA}']"


@pytest.mark.parametrize(
    ("disks", "expected"),
    [
        ({}, "birch"),
        ({"alder": set(), "birch": set(), "cedar": set()}, "birch"),
        ({"birch": set(), "cedar": {"old"}}, "cedar"),
        ({"alder": {"old"}}, "alder"),
    ],
)
def test_a_bind_mount_is_pinned_to_the_node_with_its_files(swarm, disks, expected):
    for node, files in disks.items():
        swarm.disks[node]["/srv/db"] = files
    swarm.deploy(file(db(BIND)))
    write(swarm)
    swarm.deploy(file(db(f"user: other, {BIND}")))
    assert swarm.nodes_of("shop_db") == [expected]
    assert "row" in swarm.files_of("shop_db", DATA)[0]
    assert {node for node in swarm.nodes if "/srv/db" in swarm.disks[node]} == {*disks, expected}


def test_the_user_chooses_among_several_nodes_with_files(swarm):
    swarm.disks["alder"]["/srv/db"], swarm.disks["cedar"]["/srv/db"] = {"one"}, {"two"}
    said = refusal(swarm, file(db(BIND)))
    follow_label_commands(swarm, said.partition("If it is on cedar")[2])
    swarm.deploy(file(db(BIND)))
    assert swarm.files_of("shop_db", DATA) == [{"two"}]


def test_a_running_service_stays_on_its_node_and_does_not_restart(swarm):
    for disk in swarm.disks.values():
        disk["/srv/db"] = set()
    swarm.put_with_dockers_client(file(db(BIND)))
    tasks = [task["ID"] for task in swarm.tasks]
    swarm.deploy(file(db(BIND)))
    assert [task["ID"] for task in swarm.tasks] == tasks
    assert "The directory /srv/db stays on alder." in swarm.said


def test_no_directory_is_created_while_a_node_that_may_have_it_is_silent(swarm):
    swarm.silent.add("cedar")
    said = refusal(swarm, file(db(BIND)))
    assert "cedar does not answer, and may have the files of /srv/db" in said
    follow_label_commands(swarm, said)
    swarm.deploy(file(db(BIND)))
    assert swarm.nodes_of("shop_db") == ["alder"]


def test_a_directory_that_has_disappeared_is_not_created_again(swarm):
    swarm.deploy(file(db(BIND)))
    del swarm.disks["birch"]["/srv/db"]
    assert "birch no longer has /srv/db" in refusal(swarm, file(db(f"user: other, {BIND}")))


def test_the_record_of_a_removed_stack_does_not_hide_files_on_another_node(swarm):
    swarm.deploy(file(db(BIND)))
    swarm.remove("service", ["shop_db"])
    swarm.disks["cedar"]["/srv/db"] = {"copied"}
    swarm.deploy(file(db(BIND)))
    assert swarm.files_of("shop_db", DATA) == [{"copied"}]


def test_a_reader_runs_only_where_the_files_are(swarm):
    text = file(app("scale: 3, volumes: ['/srv/site:/site:ro']"))
    assert "it mounts /srv/site, which no node has" in refusal(swarm, text)
    swarm.disks["alder"]["/srv/site"], swarm.disks["cedar"]["/srv/site"] = set(), {"page"}
    swarm.deploy(text)
    assert swarm.files_of("shop_app", "/site") == [{"page"}] * 3


def test_a_path_that_must_not_be_created_is_not(swarm):
    mount = "{type: bind, source: /srv/a, target: /a, bind: {create_host_path: false}}"
    assert "/srv/a, which no node has" in refusal(swarm, file(app(f"volumes: [{mount}]")))


def test_services_that_are_meant_to_have_a_copy_each_get_it_with_the_printed_commands(swarm):
    text = file(db(f"{BIND}, {on('birch')}"), db(f"{BIND}, {on('cedar')}", name="replica"))
    follow_label_commands(swarm, refusal(swarm, text))
    swarm.deploy(text)
    assert [swarm.nodes_of(f"shop_{key}") for key in ("db", "replica")] == [["birch"], ["cedar"]]


def test_running_services_that_each_have_a_path_on_their_own_node_keep_it(swarm):
    swarm.disks["birch"]["/srv/db"], swarm.disks["cedar"]["/srv/db"] = {"one"}, {"two"}
    text = file(db(f"{BIND}, {on('birch')}"), db(f"{BIND}, {on('cedar')}", name="replica"))
    swarm.put_with_dockers_client(text)
    swarm.deploy(text.replace("image:", "user: other, image:"))
    assert [swarm.files_of(f"shop_{key}", DATA) for key in ("db", "replica")] == [
        [{"one"}],
        [{"two"}],
    ]
    assert "is on cedar, which the constraint" in refusal(swarm, text.replace("cedar", "alder"))


def test_stacks_that_have_the_same_path_on_two_nodes_each_stay_with_their_files(swarm):
    swarm.deploy(file(db(BIND)))
    write(swarm)
    swarm.deploy(file(db(f"{BIND}, {on('cedar')}")), name="blog")
    swarm.files_of("blog_db", DATA)[0].add("post")
    for name in ("blog", "shop"):
        swarm.deploy(file(db(f"user: other, {BIND}")), name=name)
    assert [swarm.files_of(f"{name}_db", DATA) for name in ("shop", "blog")] == [
        [{"row"}],
        [{"post"}],
    ]


@pytest.mark.parametrize("path", ["/etc/localtime", "/var/log", "/var/lib/docker/containers", "/"])
def test_the_machines_own_directories_pin_nothing(swarm, path):
    mounts = f"volumes: ['{path}:/mounted']"
    plan = swarm.plan(file(app(mounts), app(f"scale: 2, {mounts}", "other")))
    assert [change.service.template.constraints for change in plan.services] == [[], []]


# -- Sharing

IN_MEMORY = "volumes: {data: {driver_opts: {type: tmpfs, device: tmpfs}}}"
SHARED = {
    "replicas": (f"scale: 3, {CONCURRENT}, volumes: ['data:/a']", None, ""),
    "replicas on a path": (f"scale: 3, {CONCURRENT}, volumes: ['/srv/a:/a']", None, ""),
    "replicas in memory": ("scale: 3, volumes: ['data:/a']", None, IN_MEMORY),
    "a path": ("volumes: ['/srv/a:/a']", "volumes: ['/srv/a:/a']", ""),
    "a reader of a path": ("volumes: ['/srv/a:/a']", "scale: 2, volumes: ['/srv/a:/a:ro']", ""),
    "a global reader": (
        "volumes: ['data:/a']",
        "deploy: {mode: global}, volumes: ['data:/a:ro']",
        "",
    ),
    "a global reader of a path": (
        "volumes: ['/srv/a:/a']",
        "deploy: {mode: global}, volumes: ['/srv/a:/a:ro']",
        "",
    ),
    "a volume in memory": ("volumes: ['data:/a']", "volumes: ['data:/a']", IN_MEMORY),
    "a socket": ("volumes: ['/run/a:/a']", "volumes: ['/run/a:/a']", ""),
    "a socket beside data": (
        "volumes: ['/run/a:/a', 'one:/x']",
        "volumes: ['/run/a:/a', 'two:/y']",
        "",
    ),
    "logs": ("volumes: ['/var/log/a:/a']", "volumes: ['/var/log/a:/a:ro']", ""),
    "a disposable volume": (
        f"{DISPOSABLE}, volumes: ['data:/a']",
        f"{DISPOSABLE}, volumes: ['data:/a']",
        "",
    ),
}


@pytest.mark.parametrize("case", SHARED)
def test_all_tasks_see_the_same_files(swarm, case):
    first, second, top = SHARED[case]
    for disk in swarm.disks.values():
        disk["/run/a"] = set()
    for edit in ("", "user: other, "):
        services = [app(edit + first), *([app(second, "other")] if second else [])]
        swarm.deploy(file(*services, top=top))
        if not edit:
            write(swarm, "shop_app", "/a")
        seen = [*swarm.files_of("shop_app", "/a"), *swarm.files_of("shop_other", "/a")]
        assert len(seen) > 1
        assert seen == [{"row"}] * len(seen)
    assert swarm.deploy(file(*services, top=top)) == []


def test_a_directory_is_on_the_node_of_its_parent(swarm):
    swarm.disks["alder"]["/srv/a"] = {"old"}
    swarm.deploy(file(app("volumes: ['/srv/a/b:/b']"), app("volumes: ['/srv/a:/a']", "other")))
    assert swarm.nodes_of("shop_app") == swarm.nodes_of("shop_other") == ["alder"]


def test_a_directory_that_a_reboot_would_remove_is_not_created(swarm):
    assert "Mount a named volume in its place" in refusal(
        swarm, file(app("volumes: ['/run/a:/a']"))
    )


def test_a_volume_that_is_already_split_stays_so_and_is_reported(swarm):
    text = file(app(f"scale: 2, {CONCURRENT}, volumes: ['data:/a']"))
    swarm.put_with_dockers_client(text)
    swarm.deploy(text)
    assert swarm.nodes_of("shop_app") == ["alder", "birch"]
    assert "Warning: shop_data stays split over alder and birch" in str(swarm.said)


def test_running_services_with_data_on_two_nodes_stay_there_despite_a_shared_socket(swarm):
    for disk in swarm.disks.values():
        disk["/run/a"] = set()
    text = file(*(app(f"volumes: ['/run/a:/a', '{key}:/x']", key) for key in ("one", "two")))
    swarm.put_with_dockers_client(text)
    swarm.deploy(text)
    assert swarm.nodes_of("shop_one") != swarm.nodes_of("shop_two")
    assert "so they do not share /run/a" in str(swarm.said)


SOCKET = "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro', 'data:/a']"


def test_a_service_with_dockers_socket_runs_on_a_manager_unless_the_file_says_otherwise(swarm):
    swarm.deploy(file(app(SOCKET), app(f"{SOCKET.replace('data', 'two')}, {on('cedar')}", "other")))
    assert (swarm.nodes_of("shop_app"), swarm.nodes_of("shop_other")) == (["alder"], ["cedar"])


def test_a_service_with_dockers_socket_and_data_on_a_worker_gets_two_choices(swarm):
    swarm.deploy(file(app("volumes: ['data:/a']")))
    said = refusal(swarm, file(app(SOCKET)))
    assert said.endswith("  nodeagent move demo shop_app alder")
    [constraint] = re.findall(r"`(node.role.*)`", said)
    swarm.deploy(file(app(f"{SOCKET}, deploy: {{placement: {{constraints: [{constraint}]}}}}")))
    assert swarm.nodes_of("shop_app") == ["birch"]


def test_a_new_volume_is_placed_where_its_image_was_loaded(swarm):
    swarm.unloaded["db:1"] = ["alder", "birch"]
    swarm.deploy(file(db()))
    assert swarm.nodes_of("shop_db") == ["cedar"]
    swarm.contents["db:2"], swarm.unloaded["db:2"] = swarm.contents["db:1"], ["cedar"]
    assert "cannot be pulled, and is not on cedar" in refusal(swarm, file(db(image="db:2")))


@pytest.mark.parametrize("lacking", [[], ["alder", "birch"]], ids=["also-on-others", "only-there"])
def test_a_full_disk_is_not_taken_for_a_missing_image(swarm, lacking):
    swarm.unloaded["db:1"] = ["alder", "birch"]
    swarm.deploy(file(db()))
    swarm.contents["db:2"] = swarm.contents["db:1"]
    swarm.unloaded["db:2"] = lacking
    swarm.full_disks["cedar"] = "/srv"
    said = refusal(swarm, file(db(image="db:2")))
    assert "the disk /srv of cedar is full" in said
    assert "pull" not in said
    swarm.full_disks.clear()
    swarm.deploy(file(db(image="db:2")))


# -- Switches


def mounting(*mounts, name="app"):
    return app(f"volumes: {list(mounts)}", name)


SWITCHES = {
    "a renamed volume": (["one:/a"], ["two:/a"]),
    "a path that becomes a volume": (["/srv/a:/a"], ["two:/a"]),
    "a volume that becomes a path": (["one:/a"], ["/srv/a:/a"]),
    "another path": (["/srv/a:/a"], ["/srv/b:/a"]),
    "a volume that is left out": (["one:/a"], []),
    "a volume that becomes anonymous": (["one:/a"], ["/a"]),
    "a volume above it": (["one:/a/b"], ["two:/a"]),
    "a volume that hides a part of it": (["one:/a"], ["one:/a", "two:/a/b"]),
    "two volumes that change places": (["one:/a", "two:/b"], ["two:/a", "one:/b"]),
}


@pytest.mark.parametrize("case", SWITCHES)
def test_a_switch_to_other_data_needs_the_printed_option(swarm, case):
    before, after = SWITCHES[case]
    swarm.deploy(file(mounting(*before)))
    write(swarm, "shop_app", before[0].partition(":")[2])
    said = refusal(swarm, file(mounting(*after)))
    assert shlex.split(said.splitlines()[-1])[-3:] == ["f", "--switch-data", "app"]
    swarm.deploy(file(mounting(*after)), switching=["shop_app"])
    assert "That data stays where it is." in str(swarm.said)
    assert {"row"} in [files for disk in swarm.disks.values() for files in disk.values()]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["one:/a"], ["one:/b"]),
        (["one:/a"], ["one:/a", "two:/b"]),
        (["one:/a:ro"], []),
        (["/srv/a:/a"], ["/srv/a/:/a/"]),
        (["/srv/a:/a"], ["/srv/a:/a", "/srv/a/b:/a/b"]),
    ],
)
def test_what_keeps_the_data_is_not_a_switch(swarm, before, after):
    swarm.deploy(file(mounting(*before)))
    assert swarm.plan(file(mounting(*after))).volumes.refusals == []


def test_the_printed_name_keeps_the_data_of_a_renamed_volume(swarm):
    swarm.deploy(file(mounting("one:/a")))
    write(swarm, "shop_app", "/a")
    [edit] = re.findall(r"`(name: .*)`", refusal(swarm, file(mounting("two:/a"))))
    swarm.deploy(file(mounting("two:/a"), top=f"volumes: {{two: {{{edit}}}}}"))
    assert swarm.files_of("shop_app", "/a") == [{"row"}]


@pytest.mark.parametrize("after", [db(name="postgres"), db(image="db:18")])
def test_the_printed_mount_keeps_an_anonymous_volume_that_would_get_another_name(swarm, after):
    swarm.contents["db:18"] = ImageContents(("/var/lib/db",))
    swarm.deploy(file(db()))
    write(swarm)
    said = refusal(swarm, file(after), prune=True)
    item, definition = re.findall(r"`(?:- )?([^`]+)`", said)
    fixed = after.replace(", }", f", volumes: [{item}]}}")
    swarm.deploy(file(fixed, top=f"volumes: {{{definition}}}"), prune=True)
    assert swarm.files_of(f"shop_{after.partition(':')[0]}", DATA) == [{"row"}]


def test_a_forgotten_override_does_not_return_to_an_older_volume(swarm):
    base, override = file(mounting("data:/a")), ["volumes: {data: {name: newer}}"]
    swarm.deploy(base)
    swarm.deploy(base, overrides=override, switching=["shop_app"])
    assert "instead of the data in the volume newer" in refusal(swarm, base)


def test_a_rollback_to_other_data_needs_the_option_too(swarm):
    swarm.deploy(file(mounting("one:/a")))
    write(swarm, "shop_app", "/a")
    swarm.deploy(file(mounting("two:/a")), switching=["shop_app"])
    with pytest.raises(RefusedError, match="rollback --switch-data app"):
        roll_back(swarm)
    roll_back(swarm, switching=["shop_app"])
    assert swarm.files_of("shop_app", "/a") == [{"row"}]
