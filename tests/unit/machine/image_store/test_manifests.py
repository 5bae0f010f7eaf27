"""The manifests of stored images."""

import pytest

from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.manifests import Descriptor, digest_of
from tests.unit.machine.image_store.stored import config_of


def test_a_manifest_has_fixed_bytes_since_others_would_restart_every_service():
    config = config_of(b"layer")
    expected = (
        f'{{"config":{{"digest":"{digest_of(config.encode())}","mediaType":'
        f'"application/vnd.oci.image.config.v1+json","size":{len(config)}}},"layers":[{{"digest":'
        f'"{digest_of(b"layer")}","mediaType":"application/vnd.oci.image.layer.v1.tar","size":5}}],'
        '"mediaType":"application/vnd.oci.image.manifest.v1+json","schemaVersion":2}'
    )
    assert manifests.assemble([config], lambda _: 5) == [config.encode(), expected.encode()]


def test_several_platforms_get_an_index():
    configs = [config_of(b"layer", architecture=each) for each in ("amd64", "arm64")]
    *blobs, index = manifests.assemble(configs, lambda _: 5)
    parts = [Descriptor(manifests.MANIFEST, digest_of(each), len(each)) for each in blobs[1::2]]
    assert manifests.parse(index) == (manifests.INDEX, parts)
    assert b'"platform":{"architecture":"arm64","os":"linux"}' in index


def with_config(digest, size):
    config = f'{{"mediaType":"x","digest":{digest},"size":{size}}}'
    return f'{{"mediaType":"x","layers":[],"config":{config}}}'.encode()


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(b"\xff\x00tar", id="a layer"),
        pytest.param(config_of().encode(), id="a configuration"),
        pytest.param(b"[]", id="a list"),
        pytest.param(b"[" * 200_000, id="deeply nested"),
        pytest.param(with_config('"sha256:../x"', 1), id="a path"),
        pytest.param(with_config("1", 1), id="a number"),
        pytest.param(with_config(f'"{digest_of(b"")}"', "1e999"), id="an infinite size"),
    ],
)
def test_other_blobs_are_not_manifests(content):
    with pytest.raises(ValueError, match=r"."):
        manifests.parse(content)
