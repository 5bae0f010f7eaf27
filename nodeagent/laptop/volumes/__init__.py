"""The services' volumes, from your computer: their locations, their pins, and restic's login."""
