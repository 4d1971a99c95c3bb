"""A local broker with SASL, TLS and SASL-over-TLS listeners in addition to its plaintext port."""

import subprocess
from pathlib import Path

from kafka.admin import UserScramCredentialUpsertion
from waiting import wait_until

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.java import find_java

USER, PASSWORD = "alice", "it's; 1=\\ one"
# Java parses the broker's JAAS line like a client's: single quotes, an escaped quote, and a backslash.
_JAAS = (
    "org.apache.kafka.common.security.plain.PlainLoginModule required user_alice='it\\'s; 1=\\\\ one';"  # as PASSWORD
)
SCRAM = "SCRAM-SHA-512"
"""The `login` listener accepts this mechanism for users created with `add_scram_user`."""
_SCRAM_JAAS = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
_STORE_PASSWORD = "changeit"
_QUOTED = PASSWORD.replace("\\", "\\\\").replace("'", "\\'")
LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.jaas.config": "org.apache.kafka.common.security.plain.PlainLoginModule required "
    f"username='{USER}' password='{_QUOTED}';",
}
"""Client settings for the `login` listener."""
ACLS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
"""Broker settings that enforce ACLs for all clients except those on the plaintext port."""


class SecureBroker(LocalBroker):
    """`login`, `tls` and `both` are bootstrap addresses. `certificate` is the trust anchor of the last two."""

    login = tls = both = ""

    @property
    def certificate(self) -> Path:
        """A PEM file for `ssl.truststore.location`."""
        return self.data_dir / "broker.pem"

    def add_scram_user(self, user: str, password: str) -> None:
        """Allow this user to log in with SCRAM."""
        with kafka_clients.admin(self.bootstrap_servers) as admin:
            admin.alter_user_scram_credentials([UserScramCredentialUpsertion(user, SCRAM, password)])
            known = admin.describe_user_scram_credentials
            wait_until(lambda: bool(known([user])[user]["credential_infos"]), "the broker knows the user")

    def _write_settings(self) -> None:
        self._make_certificate()
        if not self.login:
            self.login, self.tls, self.both = (f"{HOST}:{self._reserve(free_port())}" for _ in range(3))
        listeners = f"LOGIN://{self.login},TLS://{self.tls},BOTH://{self.both}"
        protocols = {"CONTROLLER": "PLAINTEXT", "PLAINTEXT": "PLAINTEXT"}
        protocols |= {"LOGIN": "SASL_PLAINTEXT", "TLS": "SSL", "BOTH": "SASL_SSL"}
        self._settings |= {
            "listener.security.protocol.map": ",".join(f"{name}:{kind}" for name, kind in protocols.items()),
            "sasl.enabled.mechanisms": f"PLAIN,{SCRAM}",
            "listener.name.login.plain.sasl.jaas.config": _JAAS,
            f"listener.name.login.{SCRAM.lower()}.sasl.jaas.config": _SCRAM_JAAS,
            "listener.name.both.sasl.enabled.mechanisms": "PLAIN",
            "listener.name.both.plain.sasl.jaas.config": _JAAS,
            "ssl.keystore.type": "PKCS12",
            "ssl.keystore.location": str(self.data_dir / "broker.p12"),
            "ssl.keystore.password": _STORE_PASSWORD,
        }
        super()._write_settings()
        path = self.data_dir / "server.properties"
        lines = path.read_text(encoding="utf-8").splitlines()
        added = [f"{line},{listeners}" if line.partition("=")[0].endswith("listeners") else line for line in lines]
        path.write_text("\n".join(added), encoding="utf-8")

    def _make_certificate(self) -> None:
        tool = [str(find_java().executable.with_name("keytool")), "-keystore", str(self.data_dir / "broker.p12")]
        tool += ["-storepass", _STORE_PASSWORD, "-alias", "broker"]
        names = ["-dname", "CN=localhost", "-ext", f"san=ip:{HOST}", "-keyalg", "EC", "-validity", "30"]
        exported = ["-rfc", "-file", str(self.certificate)]
        for words in (["-genkeypair", *names], ["-exportcert", *exported]):
            subprocess.run([*tool, *words], check=True, capture_output=True, timeout=60)
