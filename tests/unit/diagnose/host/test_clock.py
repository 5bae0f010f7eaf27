"""The facts by which the clock is judged."""

from __future__ import annotations

from nodeagent.diagnose.host import clock
from nodeagent.machine.probes.protocol import HttpResponse, Stat
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_the_time_is_bounded_by_files_certificates_and_the_metadata_service() -> None:
    pem = "/var/lib/nodeagent/consul/config/ca.pem"
    probes = FakeProbes(
        files={pem: "PEM"},
        stats={"/run/nodeagent/status.json": Stat(0o644, 0, 1, 1.7e9 + 500)},
        parsed_certificates={"PEM": [{"not_before": 5.0, "not_after": 6.0, "subject": "CN=x"}]},
        answers={
            clock.METADATA_URL: HttpResponse(200, {"date": "Tue, 14 Nov 2023 22:14:20 GMT"}, "")
        },
    )
    found = read("host.clock", probes)
    assert found["newest"] == [1.7e9 + 500, "/run/nodeagent/status.json"]
    assert found["certificates"] == [{"path": pem, "not_before": 5.0}]
    assert found["their_lead_s"] == 60.0
    assert read("host.clock", FakeProbes())["their_lead_s"] is None
