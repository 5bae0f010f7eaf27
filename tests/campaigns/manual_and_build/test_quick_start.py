"""The quick start at DigitalOcean typed twice or in the wrong order; Packer and Terraform.

virtual_machines/test_quick_start_at_digitalocean.py follows the whole page, with four machines.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig import conda, images, packer, pages, versions
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.account import ANSWERS, Account
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.owners_account import new_account, without_a_registry

PROVIDER = versions.terraform_provider()
NAMES = ("server1", "worker1")


def typed(words: str) -> str:
    """The commands in the quick start's block with these words."""
    block = pages.printed("providers.md", words)
    return "".join(f"{command.text}\n" for command in pages.commands(block))


VARIABLES = typed("cluster=demo")
FIREWALL = typed("firewall create")
DROPLETS = typed("droplet create server1").replace(" ".join(pages.NAMES), " ".join(NAMES))
NODES = typed("bootstrap $cluster")
TERRAFORM = pages.printed("providers.md", "tofu init")
IMAGE = pages.printed("cloud-init.md", "packer build")


@pytest.fixture
def account(lab: Lab, tmp_path: Path) -> Iterator[Account]:
    with new_account(lab, tmp_path) as found:
        shutil.rmtree(tmp_path / "demo")  # the next line writes it again
        hand_over_consul = without_a_registry(tmp_path, "server1")

        def prepare(machine: Machine) -> None:
            hand_over_consul(machine)
            repositories.install(machine, repositories.NFTABLES)

        found.prepare = prepare
        yield found


@pytest.fixture
def laptop(account: Account, tmp_path: Path) -> Laptop:
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    return Laptop(account.lab, tmp_path, account.environment, VARIABLES)


def test_the_quick_start_copes_with_commands_that_are_left_out_or_typed_twice(
    account: Account, laptop: Laptop
) -> None:
    assert "the list of machines is empty" in laptop.type(NODES)
    assert laptop.type(f"size=\n{DROPLETS}").endswith("exit 1")
    laptop.must(DROPLETS)
    said = laptop.type(NODES.partition("doctl compute ssh")[0])
    assert said.count(": first contact, trusted by its key ED25519 SHA256:") == len(NAMES)
    assert "ports: the cluster's own ports answer only its nodes" in said
    laptop.must(FIREWALL)
    assert "duplicate name" in laptop.type(FIREWALL)
    assert (len(account.firewalls), len(account.tags)) == (1, 1)
    said = laptop.must(NODES)
    assert [name for name in NAMES if re.search(rf"{name} +Ready", said)] == [*NAMES]
    assert "install nodeagent" not in laptop.must(NODES)


def test_an_image_by_packer_makes_nodes_that_fetch_nothing(
    account: Account, laptop: Laptop
) -> None:
    home, archive = laptop.home, images.consul_archive()
    plugin = versions.packer_plugin()
    if plugin is None:
        packer.need()
    else:  # with the plugin that `packer init` would fetch
        (home / "bin/packer").symlink_to(conda.packer())
        laptop.must(f"packer plugins install --path {plugin} github.com/digitalocean/digitalocean")
    (home / "dist").mkdir()
    (home / "dist" / cluster.release().name).symlink_to(cluster.release())
    (home / "packer").symlink_to(cluster.PROJECT / "packer")
    consul = {
        "image": images.CONSUL_IMAGE,
        "archive": account.lab.serve(archive, "consul.tar"),
        "sha256": cluster.digest(archive),
    }
    data = {"cluster": "demo", "servers": 1, "address": "metadata:private", "consul": consul}
    (home / "cluster.yaml").write_text(json.dumps(data))
    commands = IMAGE if plugin else IMAGE.partition("\n")[2]  # 1.6 has the plugin in it
    (home / "demo/cluster.yaml").unlink()  # the image says where Consul is from
    source = repositories.nftables_source(account.lab)
    account.prepare = lambda machine: repositories.use_only(machine, source)
    account.snapshots[1] = {**ANSWERS["droplet"]["image"], "id": 1, "name": "nodeagent-1"}
    said = laptop.must(f"{commands}\necho made $image\n")
    number = said.rpartition("made ")[2].split()[0]
    assert account.snapshots.keys() - {1} == {int(number)}
    assert account.droplets == {}, "Packer takes its own droplet away"

    log = account.lab.logs_dir / "http.log"
    asked = log.stat().st_size
    said = laptop.must(f"image={number}\n{FIREWALL}{DROPLETS}{NODES}")
    assert [name for name in NAMES if re.search(rf"{name} +Ready", said)] == [*NAMES]
    assert "send nodeagent" not in said
    assert "GET" not in log.read_text("utf-8")[asked:]


@pytest.mark.skipif(
    PROVIDER is None, reason="there is no package of it: name one (tests/lab/rig/versions.py)"
)
def test_terraforms_machines_become_a_cluster(account: Account, laptop: Laptop) -> None:
    assert PROVIDER is not None
    home = laptop.home
    (home / "bin/tofu").symlink_to(conda.tofu())
    shutil.copy(cluster.PROJECT / "terraform/digitalocean.tf", home)
    # `tofu init` finds the provider here, as it would in the registry.
    provider_path = "registry.opentofu.org/digitalocean/digitalocean/2.99.0/linux_amd64"
    (home / "mirror" / provider_path).mkdir(parents=True)
    (home / "mirror" / provider_path / "terraform-provider-digitalocean_v2.99.0").symlink_to(
        PROVIDER
    )
    (home / "tofurc").write_text(
        f'provider_installation {{ filesystem_mirror {{ path = "{home}/mirror" }} }}\n'
    )
    settings = {"TF_CLI_CONFIG_FILE": f"{home}/tofurc", "TF_CLI_ARGS_apply": "-auto-approve"}
    typed = replace(laptop, environment={**laptop.environment, **settings, "TF_IN_AUTOMATION": "1"})
    said = typed.must(TERRAFORM)
    assert "All 4 nodes are ready" in said
    typed.must("tofu apply -var workers=2")
    assert "All 5 nodes are ready" in typed.must(TERRAFORM.splitlines()[-1])
    typed.must("tofu destroy -auto-approve")
    assert (account.droplets, account.firewalls, account.tags) == ({}, {}, {})
