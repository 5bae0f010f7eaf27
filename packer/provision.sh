#!/bin/sh
# Turns this machine into an image for nodes. Packer runs the script as root, after it has copied
# the binary to /tmp/nodeagent.pyz and a cluster file to /tmp/cluster.yaml.
set -eu
export DEBIAN_FRONTEND=noninteractive SHIV_ROOT=/opt/nodeagent/lib

if command -v cloud-init >/dev/null; then
    # cloud-init may be installing packages too. Since 23.4, exit code 2 means done with warnings.
    cloud-init status --wait >/dev/null || [ $? = 2 ]
else
    echo 'There is no cloud-init here: something else has to give clones their SSH keys.'
fi

if command -v apt-get >/dev/null; then
    if ! command -v python3 >/dev/null; then
        # apt-daily may hold the lock, or the network may not be up yet. After five minutes,
        # accept incomplete package lists.
        timeout 300 sh -c 'until apt-get -q --error-on=any update; do sleep 5; done' ||
            apt-get -q update
        apt-get -q -y -o DPkg::Lock::Timeout=-1 install --no-install-recommends python3
    fi
    # Install the packages that a first boot would install, with the same script. Include those for
    # `ports` and `updates`, because these keys may appear only in the clones' cluster file.
    program=/tmp/nodeagent.pyz/site-packages
    PYTHONPATH=$program:$program/nodeagent/data/cloud-init python3 -c '
import importlib.resources, pathlib, sys
import bootstrap
from nodeagent.core.errors import SpecError
from nodeagent.shared.engine_packages import DEFAULT_SOURCE, PACKAGE_BY_SOURCE
from nodeagent.spec import keys, spec
bootstrap.DOCKER_KEY = importlib.resources.files("nodeagent") / "data/cloud-init/docker.asc"
try:
    cluster = spec.load(pathlib.Path("/tmp/cluster.yaml"), keys.Cluster)
    engine = PACKAGE_BY_SOURCE[cluster.engine.packages or DEFAULT_SOURCE]
    wanted = {"engine": engine, "with_engine": "needrestart", "nft": "nftables"}
    bootstrap.apt_install(bootstrap.missing_packages(wanted), engine, bootstrap.PATIENCE_S)
except (SpecError, bootstrap.BootstrapError) as error:
    sys.exit(f"nodeagent: {error}")'
    apt-get clean
fi

python3 /tmp/nodeagent.pyz install --no-start
nodeagent bake /tmp/cluster.yaml
rm /tmp/nodeagent.pyz /tmp/cluster.yaml

nodeagent seal
nodeagent verify-image
