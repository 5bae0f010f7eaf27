"""The reports use a server and a worker like those of the campaign `diagnose_services`."""

from tests.campaigns.diagnose_services.conftest import pair

__all__ = ["pair"]
