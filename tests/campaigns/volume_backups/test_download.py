"""`restore --download` with the oldest and the newest restic, compared with the node's files."""

from __future__ import annotations

import os
import signal

import pytest

from nodeagent.core import paths
from tests.campaigns.volume_backups.conftest import Node, at
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import volumes
from tests.lab.standins.laptop import Background

#: The oldest restic takes the login only from the address.
ADDRESS = volumes.ADDRESS.replace("//", f"//demo:{volumes.STORAGE_PASSWORD}@")
DATA = "/var/lib/docker/volumes/notes/_data"
FILL = r"""
mkdir -p 'a/b c' empty many; head -c 250M /dev/urandom >a/large; echo first >'a/b c/word'
ln a/b*/word hard; ln -s /etc/hostname link; ln -s ../../.. a/up; mkfifo pipe; : >nothing
echo odd >"$(printf 'ü\377\n*')"; echo long >$(printf %0200d 1); echo key >key; chmod 600 key
for number in $(seq 2000); do echo $number >many/$number; done
find . -exec touch -hd 2021-01-01 {} +; touch -d 2020-02-02 key a
"""
#: One digest of the files' contents, modes and times, and of the directories and links.
DIGEST = (
    r"{ find . -type f -exec sha256sum {} +; find . -mindepth 1 -type l -printf '%p %l\n' "
    r"-o ! -type p -printf '%p %y %m %Ts\n'; } | LC_ALL=C sort | sha256sum"
)
DOWNLOAD = "nodeagent restore demo volume/notes --download"


@pytest.mark.parametrize("suite", ["bullseye", "sid"], ids=["oldest", "newest"])
def test_a_download_equals_what_was_backed_up(node: Node, suite: str) -> None:
    laptop = node.owner.laptop
    node.use_restic_of(suite)  # first, because it decides the repositories' format
    node.configure(repository=f"{ADDRESS}/{suite}")
    node.sh(
        "mkdir -p /srv/site; echo page >/srv/site/index; echo setting >/srv/site.conf; "
        f"{volumes.CREATE} --name notes --stop-signal KILL --mount src=notes,dst=/data "
        "--mount type=bind,src=/srv/site,dst=/site --mount type=bind,src=/srv/site.conf,dst=/conf "
        f"{cluster.BOX_IMAGE} sleep 1d"
    )
    volumes.container(node.machine, "notes")
    digest = node.sh(f"cd {DATA}\n{FILL}{DIGEST}")
    first = at(node.back_up("notes"))
    node.sh(f"echo second >'{DATA}/a/b c/word'")
    node.back_up("notes")
    laptop.must("rm -rf out part cut; ln -sf /bin/false bin/restic")
    is_active = f"systemctl is-active {paths.VOLUMES_UNIT}"
    wait_until(lambda: node.sh(is_active, check=False) == "inactive", 120, "the job to end")
    stored = sorted((laptop.home / "storage").rglob("*"))

    print(laptop.must(f"nodeagent restore demo notes --download out {first} --plan && ! ls out"))
    limited = "ulimit -d 150000"  # KiB, less than the large file
    print(laptop.must(f"{limited}; umask 022; nodeagent restore demo notes --download out {first}"))
    assert laptop.must(f"cd out/notes; {DIGEST}").startswith(digest)
    assert laptop.must("cat out/site/index out/site.conf").startswith("page\nsetting\n")
    assert laptop.must("stat -c %a out/*").split()[:3] == ["700", "700", "600"]
    assert not os.path.lexists(laptop.home / "out/notes/pipe")

    print(laptop.must(f"{DOWNLOAD} part --path 'a/b c/word' && {DOWNLOAD} part --path '/a/b c/'"))
    assert laptop.must("cat part/word part/b*/word").startswith("second\nsecond\n")
    node.sh("rm -rf /root/part; nodeagent restore volume//srv/site --download /root/part")
    assert node.sh("cat /root/part/site/index") == "page"
    for options, message in {
        "out": "out/notes exists",
        "part --path none": "has no none",
        "part --path link": "is a link",
    }.items():
        print(said := laptop.type(f"{DOWNLOAD} {options}"))
        assert message in said
        assert said.endswith("exit 3")
        assert said.count("nodeagent:") == 1

    background = Background.start(laptop, f"cut-{suite}", f"{DOWNLOAD} cut")
    wait_until(lambda: any(laptop.home.glob("cut/*/notes/a/large")), 60, "a file", pause_s=0.02)
    background.interrupt()
    assert int(background.read("code")) == 128 + signal.SIGINT
    assert not os.listdir(laptop.home / "cut")
    left = f"pgrep -x restic; ls -d {paths.RESTIC_FILES_PREFIX}* 2>/dev/null"
    wait_until(lambda: not node.sh(left, check=False), 60, "restic to end")
    assert sorted((laptop.home / "storage").rglob("*")) == stored

    packs = (laptop.home / "storage").glob(f"*/{suite}/server1-*/data/*/*")
    with max(packs, key=lambda path: path.stat().st_size).open("r+b") as pack:
        pack.seek(2**20)
        pack.write(b"damaged")
    print(said := laptop.type(f"{DOWNLOAD} cut"))
    assert "restic dump" in said
    assert said.endswith("exit 6")
    assert not os.listdir(laptop.home / "cut")

    node.remove_all()
    laptop.must(f"{DOWNLOAD} cut --path key && grep key cut/key && rm bin/restic")
    node.sh("rm /usr/local/bin/restic")
    node.configure()
