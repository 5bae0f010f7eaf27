"""Starts the helper process for cryptography while the agent is still importing its modules.

The first round needs it, and it takes 0.1 s to import its libraries.
"""

from __future__ import annotations

from nodeagent.machine.process.helper_process import HelperProcess

# All hosts of a process share it.
PKI_PROCESS = HelperProcess("nodeagent.machine.pki.keys_and_certificates")


def start() -> None:
    """Start the helper process, without waiting for it."""
    PKI_PROCESS.start()
