"""Tasks are moved without a gap: off nodes that go, and onto nodes that have come."""
