"""Images whose layers have lost files."""

from __future__ import annotations

import hashlib
import json

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.use.images import DAMAGED_IMAGES
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.active_probes import damage
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.diagnose.use.test_start import ROOT, engine

FAILED_MOUNT = f"open {ROOT}/overlay2/b/link: no such file or directory"


@pytest.mark.parametrize("gone", ["", "l/B", "b/link", "b/lower", "a/link"])
def test_the_missing_path_of_a_layer_is_found_with_its_image(gone: str) -> None:
    top = hashlib.sha256(b"sha256:aa sha256:bb").hexdigest()
    store = f"{ROOT}/image/overlay2"
    config = {"rootfs": {"diff_ids": ["sha256:aa", "sha256:bb"]}}
    files = {f"{store}/imagedb/content/sha256/0a": json.dumps(config)}
    files[f"{store}/repositories.json"] = '{"Repositories": {"web": {"web:1": "sha256:0a"}}}'
    files |= {
        f"{store}/layerdb/sha256/{top}/parent": "sha256:aa",
        f"{ROOT}/overlay2/b/lower": "l/A",
    }
    for layer, name in (("aa", "a"), (top, "b")):
        files |= {f"{store}/layerdb/sha256/{layer}{end}": name for end in ("", "/cache-id")}
        for path in (name, f"{name}/diff", f"{name}/link", f"l/{name.upper()}"):
            files[f"{ROOT}/overlay2/{path}"] = name.upper()
    files.pop(f"{ROOT}/overlay2/{gone}", None)
    probes = engine(files, info={"Driver": "overlay2", "DockerRootDir": ROOT}, version={})
    found = DAMAGED_IMAGES.read(Context(probes))
    assert [(each["missing"][0]["path"], each["images"][0]["tags"]) for each in found] == (
        [(f"{ROOT}/overlay2/{gone}", ["web:1"])] if gone else []
    )


@pytest.mark.parametrize(("line", "status"), [("ready", "warn"), (FAILED_MOUNT, "fail")])
def test_a_damaged_image_is_a_failure_once_the_engine_could_not_mount_it(
    line: str, status: str
) -> None:
    changes = damage() | {"engine.log": lambda log: {**log, "lines": [line]}}
    cause = diagnose.diagnose(facts_of(Case("", "", "", changes)), only=["use.images"]).root_cause
    assert cause.status == status
    assert (line in cause.finding.evidence) == (status == "fail")
