"""Each file has a server and a worker of its own, as in the campaign `diagnose_services`."""

from tests.campaigns.diagnose_services.conftest import pair

__all__ = ["pair"]
