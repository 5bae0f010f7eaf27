"""A handshake with another server's Consul, as Consul itself would make it.

It tells whose certificate is refused. `Greeter` runs in a process of its own (`apart.py`), because
OpenSSL is large, and is needed only while there is no leader.
"""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

from nodeagent import paths

RPC_TLS = b"\x03"  # consul agent/pool: the first byte says what follows
TIMEOUT_S = 0.3  # it is asked in every round without a leader, which should not wait for it


class Greeter:
    """Speaks for the node whose Consul has its files in a directory."""

    def greet(self, files: Path, address: str, name: str) -> str:
        """See `ConsulAgent.probe_tls`."""
        rpc = (address, paths.CONSUL_RPC_PORT)
        try:
            authorities = files / paths.CONSUL_AUTHORITIES.name
            context = ssl.create_default_context(cafile=str(authorities))
            # With 1.3 the refusal of a certificate would come after the handshake, some time.
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.load_cert_chain(files / paths.CONSUL_CERTIFICATE.name)
            with socket.create_connection(rpc, TIMEOUT_S) as plain:
                plain.sendall(RPC_TLS)
                encrypted = context.wrap_socket(plain, server_hostname=name)
                encrypted.close()
        except ssl.SSLCertVerificationError as error:
            return f"its certificate is refused here: {error.verify_message}"
        except ssl.SSLError as error:
            return f"it refuses this node's certificate: {error.reason}"
        except OSError:
            pass  # nobody is there, or this node has no certificate yet
        return ""
