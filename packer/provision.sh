#!/bin/sh
# This machine becomes an image of nodes. Packer runs it, as root, after it has put the file of a
# release at /tmp/nodeagent.pyz and a cluster file at /tmp/cluster.yaml.
set -eu
export DEBIAN_FRONTEND=noninteractive SHIV_ROOT=/opt/nodeagent/lib

if command -v cloud-init >/dev/null; then
    # It may be installing packages, too. 2: done, with warnings (since 23.4).
    cloud-init status --wait >/dev/null || [ $? = 2 ]
else
    echo 'There is no cloud-init here: something else has to give clones their SSH keys.'
fi

if command -v apt-get >/dev/null; then
    if ! command -v python3 >/dev/null; then
        # apt-daily may be at it, or the network not up. After a while any list will do.
        timeout 300 sh -c 'until apt-get -q --error-on=any update; do sleep 5; done' ||
            apt-get -q update
        apt-get -q -y -o DPkg::Lock::Timeout=-1 install --no-install-recommends python3
    fi
    # What a first boot installs, by the script that does it there. That includes the packages for
    # `ports` and `updates`, which may stand only in the cluster file of the clones.
    PYTHONPATH=/tmp/nodeagent.pyz/site-packages/nodeagent/data/cloud-init python3 -c '
import bootstrap
wanted = {"engine": "docker.io", "with_engine": "needrestart", "nft": "nftables"}
bootstrap.apt_install(bootstrap.missing_packages(wanted), wanted["engine"])'
    apt-get clean
fi

python3 /tmp/nodeagent.pyz install --no-start
nodeagent bake /tmp/cluster.yaml
rm /tmp/nodeagent.pyz /tmp/cluster.yaml

nodeagent seal
nodeagent verify-image
