"""What a container sends to the metadata service, and what it gets if nothing is in its way."""

from __future__ import annotations

from tests.lab.rig.lab import METADATA_ADDRESS

ANSWER = "not found"  # it knows droplets, and none of these machines is one
# Not wget: a static busybox cannot use glibc's resolver, which wget asks about addresses too.
ASK = f"printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 {METADATA_ADDRESS} 80 2>&1 | tail -n 1"
