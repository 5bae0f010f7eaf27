"""A service whose image declares a volume keeps its digest until its tag is edited."""

from __future__ import annotations

import shlex
from unittest.mock import Mock

import pytest

from nodeagent.cli import make_parser
from nodeagent.commands import deploy as deploy_command
from nodeagent.laptop.deploy.complete import images
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.laptop.deploy.plan.plan_output import plan_json
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.stack import translate
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.shared.records.volume_records import Location, LocationHistory
from tests.unit.laptop.deploy.data.test_data import (
    DATA,
    DISPOSABLE,
    NAMED,
    app,
    db,
    file,
    refusal,
    roll_back,
)
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

OLD, NEW = (f"sha256:{digit * 64}" for digit in "12")
MOUNT = f"volumes: ['data:{DATA}']"
JOB = "deploy: {mode: replicated-job}"
SHOP = file(db(MOUNT), app())
GONE = RegistryAnswer(error="manifest unknown", is_refused=True)
TAGS = ("db:1", "db:2", "db:latest", "app:1")


@pytest.fixture
def swarm():
    made = SimulatedSwarm(*WORKERS)
    made.contents = dict.fromkeys(TAGS[:3], ImageContents((DATA,)))
    made.digests = dict.fromkeys(TAGS, OLD)
    return made


def push(swarm):
    """All tags get another image. The registry still has the earlier ones."""
    swarm.digests = dict.fromkeys(TAGS, NEW) | {f"{tag}@{OLD}": OLD for tag in TAGS}


def digests(swarm):
    services = swarm.listing.services
    return {e.name.partition("_")[2]: e.template.image.partition("@")[2] for e in services}


def follow_pull_command(swarm, text, said, **options):
    assert shlex.split(said.splitlines()[-1]) == ["nodeagent", "deploy", "demo", "f", "--pull"]
    return swarm.deploy(text, pull=True, **options)


def test_only_the_application_follows_its_tag_until_the_printed_command_is_run(swarm):
    swarm.deploy(SHOP)
    push(swarm)
    assert swarm.deploy(SHOP) == [["shop_app"]]
    assert swarm.deploy(SHOP) == []
    assert swarm.said[:4] == [
        "shop_db: unchanged",
        "  a newer image of db:1 exists",
        "To deploy the newer images:",
        "  nodeagent deploy demo f --pull",
    ]
    command = swarm.said[3]
    assert [each["newer_digest"] for each in plan_json(swarm.plan(SHOP))["services"]] == [NEW, ""]
    assert follow_pull_command(swarm, SHOP, command) == [["shop_db"]]
    assert (digests(swarm), swarm.deploy(SHOP)) == ({"db": NEW, "app": NEW}, [])
    assert "newer" not in str(swarm.said)


@pytest.mark.parametrize(("options", "policy"), [([], "missing"), (["--pull"], "always")])
def test_the_flag_overrides_the_file_and_is_repeated_in_advice(
    monkeypatch, tmp_path, swarm, options, policy
):
    deployment = Mock()
    monkeypatch.setattr("nodeagent.laptop.deploy.deploy.Deployment", deployment)
    monkeypatch.setattr("nodeagent.laptop.deploy.target.DeployTarget", lambda *_: swarm)
    monkeypatch.setattr("nodeagent.laptop.services.ask_manager", lambda *_: (0, swarm.listing, 0))
    monkeypatch.setattr(deploy_command, "logins_for", lambda *_: {})
    monkeypatch.setattr(deploy_command, "_ignore_secret_files", Mock())
    path = tmp_path / "f"
    path.write_text("services: {db: {image: db, pull_policy: missing}}")
    words, project = ["deploy", "demo", str(path), *options], read_project([path], {}, name="shop")
    arguments = make_parser(words).parse_args(words)
    deploy_command._deploy(Mock(), translate(project), project, arguments, Mock())
    request = deployment.call_args.args[0]
    assert (request.stack.services[0].pull_policy, request.command[1:]) == (policy, words)


def test_keeping_an_image_needs_no_further_request_and_no_lock(swarm, monkeypatch):
    swarm.deploy(file(db(MOUNT)))
    push(swarm)
    calls = {name: Mock(wraps=getattr(swarm, name)) for name in ("ask_registries", "read_records")}
    for name, call in {**calls, "consul": None, "examine_images": None}.items():
        monkeypatch.setattr(swarm, name, call)
    assert swarm.deploy(file(db(MOUNT))) == []
    assert [each.call_count for each in calls.values()] == [1, 1]


EDITS = {
    "another variable": (db(MOUNT), db(f"{MOUNT}, environment: {{A: b}}"), OLD),
    "no mount": (db(), db(), OLD),
    "no tag": (db(MOUNT, "db"), db(MOUNT, "db"), OLD),
    "latest for no tag": (db(MOUNT, "db"), db(MOUNT, "db:latest"), OLD),
    "the full name": (db(MOUNT), db(MOUNT, "docker.io/library/db:1"), OLD),
    "a digest that is removed": (db(MOUNT, f"db:1@{OLD}"), db(MOUNT), OLD),
    "disposable data": (db(DISPOSABLE), db(DISPOSABLE), OLD),
    "a job": (db(JOB), db(JOB), OLD),
    "another tag": (db(MOUNT), db(MOUNT, "db:2"), NEW),
    "another digest": (db(MOUNT), db(MOUNT, f"db:1@{NEW}"), NEW),
    "pull_policy": (db(MOUNT), db(f"{MOUNT}, pull_policy: always"), NEW),
}


@pytest.mark.parametrize("case", EDITS)
def test_the_digest_after_a_push_with(swarm, case):
    before, after, expected = EDITS[case]
    swarm.deploy(file(before))
    push(swarm)
    swarm.deploy(file(after))
    assert digests(swarm) == {"db": expected}


@pytest.mark.parametrize(("declaring", "expected"), [(OLD, OLD), (NEW, NEW)])
@pytest.mark.parametrize("has_label", [True, False])
def test_the_volumes_of_the_running_image_decide(swarm, declaring, expected, has_label):
    swarm.contents = {f"db:1@{declaring}": ImageContents((DATA,))}
    swarm.deploy(file(db(MOUNT)))
    if not has_label:
        del swarm.services["shop_db"]["Spec"]["Labels"][images.VOLUMES_LABEL]
    push(swarm)
    swarm.deploy(file(db(MOUNT)))
    assert digests(swarm) == {"db": expected}


def test_the_volumes_that_only_the_newer_image_declares_are_not_mounted(swarm):
    swarm.contents[f"db:1@{NEW}"] = ImageContents(("/elsewhere",))
    swarm.deploy(file(db()))
    push(swarm)
    assert swarm.deploy(file(db())) == []


# -- Services of Docker's client


@pytest.mark.parametrize("is_on_a_node", [True, False])
def test_a_digest_from_dockers_client_is_kept(swarm, is_on_a_node):
    swarm.put_with_dockers_client(file(db(MOUNT, f"db:1@{OLD}"), db("", f"app:1@{OLD}", "app")))
    if not is_on_a_node:
        swarm.unloaded = {f"{tag}@{OLD}": list(swarm.nodes) for tag in TAGS}
    push(swarm)
    swarm.deploy(SHOP)
    assert digests(swarm) == {"db": OLD, "app": NEW}


def test_a_service_without_a_digest_gets_that_of_its_running_image(swarm):
    swarm.contents["db:1"] = ImageContents((DATA,), (), (f"mirror/db@{NEW}", f"db@{OLD}"))
    swarm.put_with_dockers_client(SHOP)
    push(swarm)
    swarm.deploy(SHOP)
    assert digests(swarm) == {"db": OLD, "app": NEW}


def test_a_service_whose_digest_is_unknown_restarts_only_with_pull(swarm):
    swarm.put_with_dockers_client(file(db(MOUNT)))
    tasks = [task["ID"] for task in swarm.tasks]
    swarm.deploy(file(db(MOUNT)))
    assert (digests(swarm), [task["ID"] for task in swarm.tasks]) == ({"db": ""}, tasks)
    edited = file(db(f"{MOUNT}, user: other"))
    follow_pull_command(swarm, edited, refusal(swarm, edited))
    assert digests(swarm) == {"db": OLD}


# -- Other services with the same tag


@pytest.mark.parametrize("answers", [True, False])
def test_a_renamed_service_keeps_the_digest(swarm, answers):
    swarm.deploy(file(db(MOUNT)))
    push(swarm)
    if not answers:
        swarm.digests = {}
    swarm.deploy(file(db(MOUNT, name="renamed")), prune=True)
    assert digests(swarm) == {"renamed": OLD}


def test_a_service_that_takes_over_a_volume_gets_the_digest_of_its_last_writer(swarm):
    first, second = (db(f"volumes: ['of-{key}:{DATA}']", name=key) for key in ("a", "b"))
    swarm.deploy(file(first, second))
    push(swarm)
    swarm.deploy(file(first, second.replace("image", "pull_policy: always, image")))
    swarm.deploy(file(first, second.replace("b: {", "c: {")), prune=True)
    assert digests(swarm) == {"a": OLD, "c": NEW}


@pytest.mark.parametrize("keys", [JOB, DISPOSABLE, ""])
def test_a_new_service_gets_the_digest_that_its_tag_has_in_the_stack(swarm, keys):
    swarm.deploy(file(db(MOUNT)))
    push(swarm)
    swarm.deploy(file(db(keys, name="other"), db(MOUNT)))
    swarm.deploy(file(db(MOUNT, name="blog")), name="blog")
    assert digests(swarm) == {"db": OLD, "other": OLD, "blog": NEW}


@pytest.mark.parametrize(
    ("of_db", "of_job", "expected"),
    [("always", "", (NEW, NEW)), ("", "always", (OLD, NEW)), ("missing", "", (OLD, OLD))],
)
def test_a_job_follows_its_service_and_not_the_reverse(swarm, of_db, of_job, expected):
    db_keys, job_keys = (f"pull_policy: {each}, " * bool(each) for each in (of_db, of_job))
    text = file(db(db_keys + MOUNT), db(job_keys + JOB, name="job"))
    swarm.deploy(text)
    push(swarm)
    swarm.deploy(text)
    assert (digests(swarm)["db"], digests(swarm)["job"]) == expected


def test_a_deployment_after_a_rollback_does_not_repeat_the_pull(swarm):
    text = file(db(MOUNT), db(JOB, name="job"))
    swarm.deploy(text)
    push(swarm)
    swarm.deploy(text, pull=True)
    roll_back(swarm)
    assert digests(swarm) == {"db": OLD, "job": NEW}
    swarm.deploy(text)
    assert digests(swarm) == {"db": OLD, "job": OLD}


def test_a_pull_that_comes_before_the_lock_is_not_undone(swarm):
    swarm.deploy(file(db(MOUNT)))
    push(swarm)
    earlier_listing = swarm.listing
    swarm.deploy(file(db(MOUNT)), pull=True)
    swarm.deployment(file(db(f"{MOUNT}, user: other"))).run(earlier_listing)
    assert digests(swarm) == {"db": NEW}


@pytest.mark.parametrize(("image", "expected"), [("db:1", OLD), ("db:2", NEW)])
@pytest.mark.parametrize(("keys", "volume"), [(MOUNT, "shop_data"), ("", NAMED)])
def test_the_record_of_a_volume_has_the_digest_of_a_removed_service(
    swarm, image, expected, keys, volume
):
    swarm.deploy(file(db(keys)))
    record = Location("birch", "birch", images=(f"db:1@{OLD}",))
    swarm.recorded = LocationHistory({volume: record}, ())
    swarm.remove("service", ["shop_db"])
    push(swarm)
    swarm.deploy(file(db(JOB, image, "job"), db(keys, image)))
    assert digests(swarm) == {"db": expected, "job": expected}


# -- The registry


@pytest.mark.parametrize("answer", [GONE, RegistryAnswer(error="EOF")])
def test_a_kept_image_needs_no_registry(swarm, answer):
    swarm.deploy(file(db(MOUNT)))
    swarm.answers["db:1"] = answer
    assert swarm.deploy(file(db(f"{MOUNT}, user: other"))) == [["shop_db"]]
    assert digests(swarm) == {"db": OLD}
    assert swarm.said[0].startswith("Warning: ")
    assert "--pull" not in str(swarm.said)


def test_a_digest_that_the_registry_has_deleted_is_used_only_where_it_is(swarm):
    swarm.deploy(file(db(MOUNT)))
    push(swarm)
    swarm.answers[f"db:1@{OLD}"], swarm.unloaded[f"db:1@{OLD}"] = GONE, ["alder", "cedar"]
    renamed = db(MOUNT, name="renamed")
    swarm.deploy(file(renamed), prune=True)
    assert digests(swarm) == {"renamed": OLD}

    said = refusal(swarm, file(renamed, db(JOB, name="job")))
    assert "which its registry no longer has, and neither does alder" in said
    swarm.deploy(file(renamed, db(f"{JOB}, pull_policy: always", name="job")))
    assert digests(swarm) == {"renamed": OLD, "job": NEW}
    follow_pull_command(swarm, file(renamed, db(JOB, name="job")), said)
    assert digests(swarm) == {"renamed": NEW, "job": NEW}


def test_a_removed_service_whose_image_is_gone_everywhere_starts_only_with_pull(swarm):
    swarm.deploy(file(db(MOUNT)))
    record = Location("birch", "birch", images=(f"db:1@{OLD}",))
    swarm.recorded = LocationHistory({"shop_data": record}, ())
    swarm.remove("service", ["shop_db"])
    push(swarm)
    swarm.answers[f"db:1@{OLD}"], swarm.unloaded[f"db:1@{OLD}"] = GONE, list(swarm.nodes)
    follow_pull_command(swarm, file(db(MOUNT)), refusal(swarm, file(db(MOUNT))))
    assert digests(swarm) == {"db": NEW}
