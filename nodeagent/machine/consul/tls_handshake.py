"""Makes a TLS handshake with a Consul server's RPC port, the way Consul itself does.

While there is no leader, this shows which side refuses the other's certificate.
"""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

from nodeagent.core import paths, port_numbers

RPC_TLS = b"\x03"  # consul agent/pool: the first byte selects the protocol
TIMEOUT_S = 0.3  # short, because it is tried in every round without a leader


class TlsHandshake:
    """Runs in a helper process: a handshake would leave 1.7 MB in the agent's memory."""

    def certificate_error(self, config_directory: Path, address: str, server_name: str) -> str:
        """Return why the handshake fails because of a certificate; "" if it does not.

        `config_directory` contains this node's certificate and CAs. The server's certificate must
        be valid for the DNS name `server_name`.
        """
        try:
            connect(config_directory, address, server_name, TIMEOUT_S).close()
        except ssl.SSLCertVerificationError as error:
            return f"its certificate is refused here: {error.verify_message}"
        except ssl.SSLError as error:
            return f"it refuses this node's certificate: {error.reason}"
        except OSError:
            pass  # nothing listens there, or this node has no certificate yet
        return ""


def connect(
    config_directory: Path, address: str, server_name: str, timeout_s: float
) -> ssl.SSLSocket:
    """Return an encrypted connection to a server's RPC port; raises OSError."""
    authorities = config_directory / paths.CONSUL_AUTHORITIES.name
    context = ssl.create_default_context(cafile=str(authorities))
    # With TLS 1.3, the server would refuse our certificate only after the handshake.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(config_directory / paths.CONSUL_CERTIFICATE.name)
    with socket.create_connection((address, port_numbers.CONSUL_RPC_PORT), timeout_s) as plain:
        plain.sendall(RPC_TLS)
        return context.wrap_socket(plain, server_hostname=server_name)
