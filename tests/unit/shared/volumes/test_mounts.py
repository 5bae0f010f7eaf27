"""What each mount is, and which services share files."""

from __future__ import annotations

import pytest

from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes.mounts import (
    BINDS_LABEL,
    DISPOSABLE_LABEL,
    SharedStorage,
    anonymous_mounts,
    classify,
)
from nodeagent.shared.volumes.sharing import sharing_groups

SHARED = SharedStorage(("external",), ("/mnt/filer",))
DISPOSABLE = {DISPOSABLE_LABEL: "true"}
READ_ONLY = {"ReadOnly": True}


def bind(source):
    return {"Type": "bind", "Source": source, "Target": "/data"}


def volume(source="data", target="/data", driver="local", **options):
    config = {"DriverConfig": {"Name": driver, "Options": options}}
    return {"Type": "volume", "Source": source, "Target": target, "VolumeOptions": config}


def service(*mounts, name="db", labels=None, mode="Replicated"):
    template = {"ContainerSpec": {"Mounts": list(mounts)}}
    spec = {"Name": name, "Labels": labels, "Mode": {mode: {}}, "TaskTemplate": template}
    return SwarmService.with_spec(spec)


@pytest.mark.parametrize(
    ("mount", "labels", "expected"),
    [
        (volume(), {}, "data"),
        (volume() | READ_ONLY, {}, "data"),
        (volume(), DISPOSABLE, "disposable"),
        (volume() | {"VolumeOptions": {"Labels": DISPOSABLE}}, {}, "disposable"),
        (volume("external"), {}, "shared"),
        (volume(driver="rclone"), {}, "shared"),
        (volume(driver="local-persist"), {}, "data"),
        (volume(type="nfs"), {}, "shared"),
        (volume(type="tmpfs"), {}, "disposable"),
        (volume(o="bind", device="/srv/db"), {}, "data"),
        (volume(o="bind", device="/var/log/app"), {}, "data"),
        (volume(o="bind", device="/mnt/filer/db"), {}, "shared"),
        (volume(o="bind", device="/tmp/db"), {}, "disposable"),
        (volume(""), {}, "data"),
        (volume(""), DISPOSABLE, "disposable"),
        (volume("") | READ_ONLY, {}, "disposable"),
        (volume("", "/var/cache/nginx"), {}, "disposable"),
        (volume("", "/tmpfiles"), {}, "data"),
        ({"Type": "tmpfs", "Target": "/data"}, {}, "disposable"),
        ({"Type": "cluster", "Source": "csi"}, {}, "shared"),
        (bind("/srv/db"), {}, "data"),
        (bind("/srv/db"), {BINDS_LABEL: "false"}, "data"),
        (bind("/srv/db"), DISPOSABLE, "disposable"),
        (bind("/srv/db") | READ_ONLY, {}, "machine"),
        (bind("/srv/db") | {"BindOptions": {"Propagation": "rshared"}}, {}, "data"),
        (bind("/mnt") | {"BindOptions": {"Propagation": "rshared"}}, {}, "shared"),
        (bind("/mnt/filer/db"), {}, "shared"),
        (bind("/mnt/filers"), {}, "data"),
        (bind("/"), {BINDS_LABEL: "true"}, "machine"),
        (bind("/var/run/docker.sock"), {BINDS_LABEL: "true"}, "machine"),
        (bind("/srv/../proc/"), {}, "machine"),
        (bind("/etc"), {}, "machine"),
        (bind("/etc/ssl/certs"), {}, "machine"),
        (bind("/etc/ssl/certs"), {BINDS_LABEL: "true"}, "data"),
        (bind("/etc/letsencrypt"), {}, "data"),
        (bind("/var/lib/docker/containers"), {}, "machine"),
        (bind("/var/lib/docker-registry"), {}, "data"),
        (bind("/var/lib/postgresql"), {}, "data"),
        (bind("/usr/share/zoneinfo"), {}, "machine"),
        (bind("/usr/local/pgsql"), {}, "data"),
        (bind("/usr/src/app/data"), {}, "data"),
        (bind("/usr/src"), {}, "machine"),
        (bind("/usr/share/nginx/html/uploads"), {}, "data"),
        (bind("/usr/lib/unifi/data"), {}, "data"),
        (bind("/lib/modules"), {}, "machine"),
        (bind("/etc/ssl/shop"), {}, "data"),
        (bind("/var/lib/docker/volumes"), {}, "machine"),
        (bind("/var/lib/docker/volumes/X/_data"), {}, "data"),
        (bind("/var/log"), {}, "machine"),
        (bind("/var/log/nginx"), {}, "disposable"),
        (bind("/run/app"), {}, "disposable"),
    ],
    ids=str,
)
def test_each_mount_has_one_class(mount, labels, expected):
    judged = service(mount, labels=labels)
    assert classify(judged, judged.template.mounts[0], SHARED) == expected


@pytest.mark.parametrize(
    ("judged", "expected"),
    [
        pytest.param(service(), ["/db/data"], id="no mount"),
        pytest.param(service(volume(target="/db")), ["/db/data"], id="a mount at its parent"),
        pytest.param(service(volume(target="/db/data/")), [], id="a mount at the same path"),
        pytest.param(service(mode="ReplicatedJob"), [], id="a job"),
    ],
)
def test_an_image_adds_an_anonymous_volume(judged, expected):
    assert [mount.target for mount in anonymous_mounts(judged, ["/db/data", "/run"])] == expected


@pytest.mark.parametrize(
    ("first", "second", "source"),
    [
        (volume(), volume(), "data"),
        (volume() | READ_ONLY, volume() | READ_ONLY, "data"),
        (volume(type="tmpfs"), volume(type="tmpfs"), "data"),
        (bind("/srv/www"), bind("/srv/www/") | READ_ONLY, "/srv/www"),
        (bind("/srv/www/challenge"), bind("/srv/www") | READ_ONLY, "/srv/www"),
        (bind("/srv/www"), volume(o="bind", device="/srv/www"), "/srv/www"),
        (bind("/run/app"), bind("/run/app"), "/run/app"),
        (volume(), volume("other"), None),
        (volume(""), volume(""), None),
        (volume("external"), volume("external"), None),
        (volume("data-{{.Task.Slot}}"), volume("data-{{.Task.Slot}}"), None),
        (bind("/srv/www"), bind("/srv/www2"), None),
        (bind("/srv/www") | READ_ONLY, bind("/srv/www") | READ_ONLY, None),
        (bind("/srv/www"), bind("/"), None),
        (bind("/mnt/filer/www"), bind("/mnt/filer/www"), None),
        (bind("/var/run/docker.sock"), bind("/var/run/docker.sock"), None),
    ],
    ids=str,
)
def test_two_services_share_what_each_node_has_its_own_of(first, second, source):
    groups = sharing_groups([service(first, name="a"), service(second, name="b")], SHARED)
    assert [list(group.sources) for group in groups] == ([[source]] if source else [[], []])


def test_services_are_connected_through_each_other():
    services = [
        service(volume("tables"), name="db"),
        service(bind("/run/app"), name="proxy"),
        service(volume("other"), name="alone"),
        service(volume("tables"), bind("/run/app"), name="app"),
    ]
    names = [sorted(each.name for each in group.services) for group in sharing_groups(services)]
    assert sorted(names) == [["alone"], ["app", "db", "proxy"]]
