"""Machines on which Compose runs the shop, and a laptop with a copy of its files.

What differs from the pages: the images are stand-ins that the machines already have, and the
cluster directory exists beforehand, with Consul's archive and the backup storage.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import yaml

from tests.campaigns.deploy_page.conftest import APPLICATION
from tests.lab.rig import conda, images, pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import standin_images

TIMEOUT_S = 600
ROWS = 5000
ENV = "DB_PASSWORD=the-shops-password\n"
COMPOSE = "cd /srv/shop && docker compose"
_PLUGIN = "/usr/local/lib/docker/cli-plugins/docker-compose"
#: The owner, the mode and the content of these have to arrive.
_DATA = """
mkdir -p /srv/shop/data/invoices && cd /srv/shop/data
head -c 100000 /dev/urandom > invoices/1.pdf
echo hidden > .state
chown -R 33:33 . && chmod 640 invoices/1.pdf
"""


def start_shop(machine: Machine) -> None:
    """Install Compose, start the page's project, and fill its database and its directory."""
    lab = machine.lab
    plugin = lab.serve(conda.compose())
    machine.sh(f"curl -sSf --create-dirs -o {_PLUGIN} {plugin}", timeout_s=TIMEOUT_S)
    machine.sh(f"chmod +x {_PLUGIN}")
    file = pages.printed("from-compose.md", "# compose.yaml")
    image = yaml.safe_load(file)["services"]["web"]["image"]
    for name, text in (APPLICATION | {"index.html": "Welcome to the shop\n"}).items():
        machine.write(f"/root/image/{name}", text, 0o755)
    machine.sh(f"docker build --tag {image} /root/image", timeout_s=TIMEOUT_S)
    machine.write("/srv/shop/compose.yaml", file)
    machine.write("/srv/shop/.env", ENV)
    machine.sh(f"{_DATA}{COMPOSE} up --detach", timeout_s=TIMEOUT_S)
    rows = f"SELECT id, md5(random()::text) AS item FROM generate_series(1, {ROWS}) id"
    query_in_compose(machine, f"CREATE TABLE orders AS {rows}")


def query_in_compose(machine: Machine, sql: str) -> str:
    """Return the answer that the project's application gets, once its database has started."""
    in_web = ("docker", "exec", "shop-web-1", "/app/sql")

    def answers() -> bool:
        return machine.run(*in_web, "SELECT 1", check=False, timeout_s=TIMEOUT_S).returncode == 0

    wait_until(answers, TIMEOUT_S, "PostgreSQL", pause_s=2)
    return machine.run(*in_web, sql, timeout_s=TIMEOUT_S).stdout.strip()


def load(machine: Machine, url: str) -> None:
    machine.sh(f"curl -sSf {url} | docker load", timeout_s=TIMEOUT_S)


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """Compose runs on server1, which has its own kernel for the routing mesh and virtual IPs."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        home = made.laptop.home
        made.rent({"server1": 11}, for_wireguard=True)
        (home / "machines.txt").unlink()
        load(made["server1"], lab.serve(standin_images.archive(volumes.POSTGRES)))
        made["server1"].sh(f"docker tag {images.BOX_IMAGE} busybox")
        start_shop(made["server1"])
        with (home / "demo/cluster.yaml").open("a") as settings:
            settings.write("ports: {cluster: closed}\n")
        (home / ".env").write_text(ENV)
        standin_images.install_psql(home)
        (home / "bin/docker").symlink_to("/bin/false")  # hides any that the box has
        yield made
