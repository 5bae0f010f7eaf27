"""A writable directory becomes a volume only if that cannot hide or freeze any files."""

from __future__ import annotations

import json
import re

import pytest

from nodeagent.machine.docker.data_on_node import ImageContents
from tests.unit.laptop.deploy import simulated_swarm
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm, refusal
from tests.unit.laptop.deploy.translate.projects import specs, write

NOTE = "The directory ./data becomes the volume shop_data-c2bbd0."


def file(image="web:1", mount="./data:/data", **keys):
    return json.dumps({"services": {"web": {"image": image, "volumes": [mount], **keys}}})


@pytest.fixture
def swarm(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    monkeypatch.setattr(simulated_swarm, "stack_of", lambda _, text: specs(json.dumps(text)))
    made = SimulatedSwarm(*WORKERS)
    examine = made.examine_images

    def examine_images(nodes, requests, timeout_s):
        """A node looks for files only where it is asked to."""
        for request in (each for own in requests.values() for each in own.values()):
            is_asked = request.has_data and "/data" in request.anonymous
            is_filled = is_asked and request.image.startswith("code:")
            made.contents[request.image] = ImageContents(filled=("/data",) * is_filled)
        return examine(nodes, requests, timeout_s)

    monkeypatch.setattr(made, "examine_images", examine_images)
    return made


def test_services_share_the_volume_and_the_note_appears_once(swarm):
    service = {"image": "web:1", "volumes": ["./data:/data"]}
    text = json.dumps({"services": {"web": service, "worker": service}})
    assert swarm.plan(text).stack.notes == [NOTE]
    swarm.deploy(text)
    assert swarm.nodes_of("shop_web") == swarm.nodes_of("shop_worker") != []
    assert swarm.plan(text).stack.notes == []


def test_files_that_compose_has_written_since_raise_no_question(swarm):
    swarm.deploy(file())
    write("data/photo", "text")
    assert swarm.deploy(file()) == []
    assert swarm.deploy(file("web:2")) != []


@pytest.mark.parametrize(
    "keys", [{}, {"deploy": {"mode": "replicated-job"}}, {"labels": ["nodeagent.disposable=true"]}]
)
def test_no_volume_is_chosen_over_files_of_the_image(swarm, keys):
    assert "the image has files in /data" in refusal(swarm, file("code:1", **keys))


def test_a_mount_that_is_added_to_a_running_image_is_checked(swarm):
    swarm.deploy(file("code:1", "/etc/localtime:/etc/localtime:ro"))
    assert "the image has files in /data" in refusal(swarm, file("code:1"))


def test_an_existing_volume_does_not_hide_new_code(swarm):
    swarm.deploy(file())
    write("data/main.go", "code")
    assert "the image has files in /data" in refusal(swarm, file("code:2"))


@pytest.mark.parametrize(("choice", "kind"), [(0, "bind"), (1, "volume")])
def test_each_choice_for_a_directory_with_files_can_be_pasted(swarm, choice, kind):
    write("data/photo", "text")
    said = refusal(swarm, file())
    item, volumes = re.findall("`- (.*?)`", said)[choice], re.findall("`(volumes: .*?)`", said)[0]
    swarm.deploy(f"services: {{web: {{image: 'web:1', volumes: [{item}]}}}}\n{volumes}")
    [mount] = swarm.listing.by_name["shop_web"].template.mounts
    assert mount.kind == kind
