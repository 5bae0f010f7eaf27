"""A registry that refuses or does not answer costs neither a running task nor the stored login.

A new image in it does not restart a database.

The registry is Debian's docker-registry. Its tokens come from a stand-in, which refuses a wrong
login as ghcr.io does. Each test has a repository and a stack of its own.
"""

from __future__ import annotations

import base64
import contextlib
import json
from dataclasses import replace

import pytest

from tests.campaigns.deploy.planned import Planned, service
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import volumes
from tests.lab.standins import docker_client, registry, token_server

EXPIRED = "node:an-expired-token"


@pytest.fixture(scope="module")
def pair(lab, tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    with contextlib.ExitStack() as stack:
        owner = stack.enter_context(volumes.owner(lab, home))
        for name in ("docker", "registry"):
            (home / name).mkdir()
        docker_client.hide(home / "bin")
        settings = {"DOCKER_CONFIG": str(home / "docker")}
        owner.laptop.environment = {**owner.laptop.environment, **settings}
        auth = stack.enter_context(token_server.started(lab, home / "registry", registry.ACCOUNT))
        authority = stack.enter_context(registry.started(lab, home / "registry", auth=auth))
        owner.rent(
            {"server1": 11, "worker1": 21},
            prepare=lambda machine: registry.trust(machine, authority),
        )
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield Planned(owner)


@pytest.fixture
def site(pair):
    pair.log_in()
    yield pair
    pair.remove_stacks()


def write(site, stack, image, *more):
    """The service runs on the worker, which has no login but the one that the Swarm stores."""
    on_worker = "deploy: {placement: {constraints: [node.role==worker]}}"
    site.write(stack, {"web": service(f"image: '{registry.ENDPOINT}/{image}'", on_worker, *more)})


def push(site, image, build=1):
    """Each has its own id. An Engine that has the id "pulls" a digest without asking anybody."""
    file = site.laptop.home / "image.tar"
    archive = registry.rebuilt(images.box_archive(), file, f"{image} {build}")
    registry.push(site.owner.lab, archive, f"{registry.ENDPOINT}/{image}")


def deploy_first(site, stack, image):
    """Push an image and deploy it. Returns the tasks."""
    push(site, image)
    write(site, stack, image)
    site.laptop.must(site.command(stack))
    return site.tasks(stack)


def assert_can_pull_again(site, stack):
    """A new task starts on a node that has lost the image. Scaling keeps the stored login."""
    worker, name = site.owner["worker1"], f"{stack}_web"
    image = site.services(stack)["web"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    site.server.sh(f"docker service scale --detach {name}=0")
    wait_until(lambda: not worker.sh(f"docker ps -aqf name=^{name}"), 120, "the container to go")
    worker.sh(f"docker image rm --force $(docker image inspect -f {{{{.Id}}}} {image})")
    requests = site.owner.lab.log_of("tokens").count(worker.address)
    site.server.sh(f"docker service scale --detach {name}=1")
    volumes.container(worker, name)
    assert site.owner.lab.log_of("tokens").count(worker.address) > requests


@contextlib.contextmanager
def no_answer(site, failure):
    rule = f"OUTPUT -p tcp --dport {registry.ENDPOINT.partition(':')[2]} -j {failure}"
    machines = list(site.owner.machines.values())
    cluster.on_all(machines, f"iptables -I {rule}")
    try:
        yield
    finally:
        cluster.on_all(machines, f"iptables -D {rule}")


def test_an_expired_login_is_refused_and_not_stored(site):
    tasks = deploy_first(site, "expired", "expired:latest")
    push(site, "expired:latest", build=2)
    site.log_in(EXPIRED)
    site.refused("expired", token_server.REFUSAL)
    assert site.tasks("expired") == tasks
    assert_can_pull_again(site, "expired")

    site.log_in()
    assert site.deploy("expired")["web"]["restarts"]


def test_a_missing_login_is_refused_and_the_stored_one_stays(site):
    tasks = deploy_first(site, "missing", "missing:1")
    push(site, "missing:2")
    write(site, "missing", "missing:2")
    site.configure_docker({})
    site.refused("missing", "denied")
    assert site.tasks("missing") == tasks
    assert_can_pull_again(site, "missing")


def test_a_wrong_tag_is_refused_before_the_task_stops(site):
    tasks = deploy_first(site, "typo", "typo:1.0")
    write(site, "typo", "typo:1.O")
    site.refused("typo", "manifest unknown")
    assert site.tasks("typo") == tasks
    assert_can_pull_again(site, "typo")


def test_no_answer_restarts_nothing_and_stores_no_untested_login(site):
    tasks = deploy_first(site, "silent", "silent:latest")
    push(site, "silent:latest", build=2)
    for failure, account in (("DROP", registry.ACCOUNT), ("REJECT", EXPIRED)):
        site.log_in(account)
        with no_answer(site, failure):
            site.laptop.must(site.command("silent"))
        assert site.tasks("silent") == tasks
    assert_can_pull_again(site, "silent")


def test_a_public_image_is_deployed_without_the_refused_login(site):
    site.log_in(EXPIRED)
    deploy_first(site, "public", "public/box:1")
    assert "@sha256:" in site.plan("public")["web"]["image"]
    assert_can_pull_again(site, "public")


def test_an_image_that_was_only_loaded_on_the_nodes_is_deployed(site):
    tag = f"docker tag {cluster.BOX_IMAGE} {registry.ENDPOINT}/loaded:1"
    cluster.on_all(list(site.owner.machines.values()), tag)
    write(site, "loaded", "loaded:1")
    site.laptop.must(site.command("loaded"))
    volumes.container(site.owner["worker1"], "loaded_web")
    site.configure_docker({})  # the registry now denies access, where it knew no such image
    site.assert_unchanged("loaded")


def test_the_login_in_docker_auth_config_comes_before_the_one_in_the_file(site):
    site.log_in(EXPIRED)
    login = {"auth": base64.b64encode(registry.ACCOUNT.encode()).decode()}
    variable = {"DOCKER_AUTH_CONFIG": json.dumps({"auths": {registry.ENDPOINT: login}})}
    laptop = replace(site.laptop, environment={**site.laptop.environment, **variable})
    deploy_first(Planned(replace(site.owner, laptop=laptop)), "variable", "variable:1")
    assert_can_pull_again(site, "variable")


# -- An image that declares a volume


def push_database(site, image, build):
    empty, file = site.laptop.home / "empty", site.laptop.home / "database.tar"
    empty.mkdir(exist_ok=True)
    config = {"Volumes": {"/data": {}}, "Env": [f"BUILD={image}-{build}"]}
    images.write_box_with(file, "database:1", empty, config)
    registry.push(site.owner.lab, file, f"{registry.ENDPOINT}/{image}")


def database(image, *more):
    return service(f"image: '{registry.ENDPOINT}/{image}', volumes: ['data:/data']", *more)


def test_a_database_keeps_its_image_until_the_printed_command_is_run(site):
    def write_with(key, release):
        services = {key: database("kept:1", f"environment: {{RELEASE: {release}}}")}
        site.write("kept", services, "volumes: {data: {}}")

    def build_of(key):
        return site.run_in(f"kept_{key}", "sh -c 'echo $BUILD'").removeprefix("kept:1-")

    push_database(site, "kept:1", 1)
    write_with("db", 1)
    site.laptop.must(site.command("kept"))
    push_database(site, "kept:1", 2)
    site.assert_unchanged("kept")
    write_with("renamed", 2)
    said = site.laptop.must(f"{site.command('kept')} --prune")
    assert build_of("renamed") == "1"

    [pull] = volumes.commands_in(said)
    site.laptop.must(pull)
    assert build_of("renamed") == "2"

    site.laptop.must("nodeagent undeploy demo kept --yes")
    push_database(site, "kept:1", 3)
    site.laptop.must(site.command("kept"))
    assert build_of("renamed") == "2"


def test_a_database_without_a_digest_keeps_the_image_of_its_container(site):
    image, server = f"{registry.ENDPOINT}/public/bare:1", site.server
    push_database(site, "public/bare:1", 1)
    server.sh(
        f"{volumes.CREATE} --name bare_db --label com.docker.stack.namespace=bare "
        "--constraint node.role==manager --stop-signal KILL --mount src=bare_data,dst=/data "
        f"{image} sleep 1d"
    )
    volumes.container(server, "bare_db")
    push_database(site, "public/bare:1", 2)
    server.sh(f"docker pull {image}")  # as another service with this tag would
    site.write("bare", {"db": database("public/bare:1")}, "volumes: {data: {}}")
    site.laptop.must(site.command("bare"))
    assert site.run_in("bare_db", "sh -c 'echo $BUILD'") == "public/bare:1-1"
