"""The cluster's names, as the C library and Consul resolve them."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.use.names import CLUSTER_NAMES
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.fakes import make_spec

NAME = "consul.service.consul"


@pytest.mark.parametrize(
    ("consul", "found", "is_set_up", "is_wrong"),
    [
        pytest.param("10.0.0.1 10.0.0.2", "10.0.0.2", True, False, id="one-of-the-servers"),
        pytest.param("10.0.0.1", "10.9.9.9", True, True, id="another-address"),
        pytest.param("10.0.0.1", "", True, True, id="no-address"),
        pytest.param("SERVFAIL", "", True, False, id="an-election"),
        pytest.param("10.0.0.1", "", False, False, id="adopted"),
    ],
)
def test_a_name_that_resolves_differently_from_consuls_answer_is_reported(
    consul: str, found: str, is_set_up: bool, is_wrong: bool
) -> None:
    probes = FakeProbes(dns_answers={(NAME, "A"): consul})
    probes.files = {str(paths.DNS_ENVIRONMENT): ""} if is_set_up else {}
    probes.name_addresses = {NAME: (found,)} if found else {}
    context = Context(probes)
    context.__dict__["spec"] = make_spec()
    assert bool(CLUSTER_NAMES.read(context)) == is_wrong
