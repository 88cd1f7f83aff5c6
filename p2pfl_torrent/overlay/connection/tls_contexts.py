"""TLS settings for WebSockets.

TLS only lets a connection pass firewalls that allow nothing else. Noise runs inside it, and
authenticates and encrypts from end to end. So certificates are self-signed, and are not verified.
"""

import os
import ssl
from datetime import UTC, datetime, timedelta
from functools import cache

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pfl_torrent.system.files import temporary_directory

VALIDITY = timedelta(days=365)
CLOCK_ERROR = timedelta(days=1)


@cache
def client_context() -> ssl.SSLContext:
    """Return the context for dialling."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["http/1.1"])
    return context


@cache
def server_context() -> ssl.SSLContext:
    """Return the context for listening, with a new certificate that does not identify the peer."""
    key = ec.generate_private_key(ec.SECP256R1())
    password = os.urandom(32).hex().encode()  # since ssl reads keys only from files
    pem = serialization.Encoding.PEM
    chain = _self_signed(key).public_bytes(pem) + key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(password)
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["http/1.1"])
    with temporary_directory("p2pfl-torrent-") as directory:
        file = directory / "certificate.pem"
        file.write_bytes(chain)
        context.load_cert_chain(file, password=password)
    return context


def _self_signed(key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "p2pfl-torrent")])
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_ERROR)
        .not_valid_after(now + VALIDITY)
        .sign(key, hashes.SHA256())
    )
