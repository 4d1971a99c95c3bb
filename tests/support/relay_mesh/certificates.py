"""A certificate authority for tests of mutual TLS."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

BOTH_ENDS = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_PEM = serialization.Encoding.PEM


class Authority:
    def __init__(self, directory, name="ca"):
        self._directory, self._name, self._key = directory, name, ec.generate_private_key(ec.SECP256R1())
        self.path = directory / f"{name}.pem"
        self.path.write_bytes(self._sign(name, self._key, x509.BasicConstraints(ca=True, path_length=0), 1))

    def issue(self, name="relay", *, days=1, usages=BOTH_ENDS):
        """Writes a certificate with its key, and returns `cert` and `ca` for `MeshSettings`."""
        key, path = ec.generate_private_key(ec.SECP256R1()), self._directory / f"{self._name}-{name}.pem"
        secret = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path.write_bytes(self._sign(name, key, x509.ExtendedKeyUsage(usages), days) + secret)
        return {"cert": path, "ca": self.path}

    def _sign(self, name, key, extension, days):
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, self._name)]),
            subject_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - timedelta(days=2),
            not_valid_after=now + timedelta(days=days),
        )
        return builder.add_extension(extension, critical=False).sign(self._key, hashes.SHA256()).public_bytes(_PEM)
