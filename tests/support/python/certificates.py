"""Creates certificates in a stage's folder."""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def create(stage):
    """Creates an authority and a certificate with openssl, and returns the flags with which a server uses them. Clients trust `ca.pem`."""
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    stage.run(f"{new} -keyout ca.key -out ca.pem -subj /CN=ca", program="openssl")
    server = "-addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:127.0.0.1,IP:10.99.0.2"
    stage.run(f"{new} -keyout server.key -out server.pem -subj /CN=server -CA ca.pem -CAkey ca.key {server}", program="openssl")
    return "--tls-cert server.pem --tls-key server.key --broker-tls-port 0 --https-port 0"


def self_signed(days_left, days_old=1):
    """Returns a certificate and its key as one PEM text."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=server")
    now = datetime.datetime.now(datetime.UTC)
    dates = (now - datetime.timedelta(days=days_old), now + datetime.timedelta(days=days_left))
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *dates)
    certificate = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    return (certificate.public_bytes(pem) + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())).decode()
