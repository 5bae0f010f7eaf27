"""The server and the storage of the campaign `volume_backups`."""

from tests.campaigns.volume_backups.conftest import site

__all__ = ["site"]
