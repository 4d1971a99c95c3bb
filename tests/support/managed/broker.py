"""A local broker that behaves like a managed service: token logins, ACLs and a policy for topic configs."""

import os
import shlex
import subprocess
from pathlib import Path

from kafka.admin import ACL, ACLFilter, ACLOperation, ACLPermissionType, ResourcePattern, ResourceType
from kafka.protocol.admin.client_quotas import AlterClientQuotasRequest
from managed.identity import AUDIENCE, ISSUER
from waiting import wait_until

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.jars import jar_paths
from totalorder.local.java import find_java

ROOT, PASSWORD = "root", "secret"
"""A user that ACLs do not restrict, and the password of all users."""
USERS = (ROOT, "job", "reader", "slow", *(f"user{number}" for number in range(10)))
_PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
_OAUTH = "org.apache.kafka.common.security.oauthbearer.OAuthBearer"


def password_login(user, protocol="SASL_PLAINTEXT"):
    """Client settings for the `login` listener."""
    line = f'{_PLAIN} username="{user}" password="{PASSWORD}";'
    return {"security.protocol": protocol, "sasl.mechanism": "PLAIN", "sasl.jaas.config": line}


class ManagedBroker(LocalBroker):
    """`login` takes passwords without TLS. With TLS, `oidc` takes passwords and JWTs, and `iam` MSK IAM tokens."""

    login = oidc = iam = ""

    def __init__(self, provider):
        super().__init__()
        self.provider = provider

    def admin(self):
        """An admin client that ACLs do not restrict."""
        return kafka_clients.admin(self.bootstrap_servers)

    def create(self, name, partitions=1, **configs):
        """Creates a topic. `configs` have _ for the dots."""
        dotted = {key.replace("_", "."): value for key, value in configs.items()}
        with self.admin() as admin:
            admin.create_topics({name: {"num_partitions": partitions, "configs": dotted}}, wait_for_metadata=True)
        return name

    def allow(self, user, operations, topics, resource=ResourceType.TOPIC):
        """Grants operations such as "DescribeConfigs", and waits until the broker applies them."""
        kinds = {kind.name.replace("_", "").lower(): kind for kind in ACLOperation}
        patterns = [ResourcePattern(resource, topic) for topic in topics]
        acls = [
            ACL(f"User:{user}", "*", kinds[name.lower()], ACLPermissionType.ALLOW, pattern)
            for name in operations
            for pattern in patterns
        ]
        last = acls[-1]
        wanted = ACLFilter(last.principal, "*", last.operation, last.permission_type, last.resource_pattern)
        with self.admin() as admin:
            admin.create_acls(acls)
            wait_until(lambda: bool(admin.describe_acls(wanted)[0]), "the broker has the ACLs")

    def limit(self, user, bytes_per_s):
        """Sets a user's quotas for producing and fetching."""
        entry = AlterClientQuotasRequest.EntryData
        rates = [entry.OpData(key=f"{role}_byte_rate", value=bytes_per_s) for role in ("producer", "consumer")]
        entity = [entry.EntityData(entity_type="user", entity_name=user)]
        request = AlterClientQuotasRequest(entries=[entry(entity=entity, ops=rates)])

        async def send():
            return await admin._manager.send(request)

        with self.admin() as admin:
            assert admin._manager.run(send).entries[0].error_code == 0

    def run(self, command):
        """Does what a kafka-topics.sh or kafka-acls.sh command from `totalorder check` does."""
        program, _, *words = shlex.split(command)
        options = {}
        for name, value in zip(words[::2], words[1::2], strict=True):
            options.setdefault(name, []).append(value)
        if program == "kafka-acls.sh":
            user = options["--allow-principal"][0].removeprefix("User:")
            if "--transactional-id" in options:
                self.allow(user, options["--operation"], options["--transactional-id"], ResourceType.TRANSACTIONAL_ID)
            elif "--group" in options:
                self.allow(user, options["--operation"], options["--group"], ResourceType.GROUP)
            else:
                self.allow(user, options["--operation"], options["--topic"])
        else:
            configs = dict(pair.split("=") for pair in options["--config"])
            self.create(options["--topic"][0], int(options["--partitions"][0]), **configs)

    def _own_settings(self):
        if not self.login:
            self.login, self.oidc, self.iam = (f"{HOST}:{self._reserve(free_port())}" for _ in range(3))
        own, more = super()._own_settings(), f",LOGIN://{self.login},OIDC://{self.oidc},IAM://{self.iam}"
        passwords = f"""{_PLAIN} {" ".join(f'user_{user}="{PASSWORD}"' for user in USERS)};"""
        tokens = f'{_OAUTH}LoginModule required unsecuredLoginStringClaim_sub="unused";'
        return own | {
            "listeners": own["listeners"] + more,
            "advertised.listeners": own["advertised.listeners"] + more,
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,LOGIN:SASL_PLAINTEXT,"
            "OIDC:SASL_SSL,IAM:SASL_SSL",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(self.provider.key_store),
            "connections.max.reauth.ms": "3600000",  # Without it, a connection would outlive its token.
            "listener.name.login.sasl.enabled.mechanisms": "PLAIN",
            "listener.name.login.plain.sasl.jaas.config": passwords,
            "listener.name.oidc.sasl.enabled.mechanisms": "PLAIN,OAUTHBEARER",
            "listener.name.oidc.plain.sasl.jaas.config": passwords,
            "listener.name.oidc.oauthbearer.sasl.jaas.config": tokens,
            "listener.name.oidc.oauthbearer.sasl.server.callback.handler.class": f"{_OAUTH}ValidatorCallbackHandler",
            "sasl.oauthbearer.jwks.endpoint.url": self.provider.jwks.as_uri(),
            "sasl.oauthbearer.jwt.validator.class": "org.apache.kafka.common.security.oauthbearer.BrokerJwtValidator",
            "sasl.oauthbearer.expected.audience": AUDIENCE,
            "sasl.oauthbearer.expected.issuer": ISSUER,
            "sasl.oauthbearer.clock.skew.seconds": "0",
            "listener.name.iam.sasl.enabled.mechanisms": "OAUTHBEARER",
            "listener.name.iam.oauthbearer.sasl.jaas.config": tokens,
            "listener.name.iam.oauthbearer.sasl.server.callback.handler.class": "Plugins$Iam",
            "listener.name.iam.oauthbearer.connections.max.reauth.ms": "3000",
            "create.topic.policy.class.name": "Plugins$Policy",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": f"User:ANONYMOUS;User:{ROOT}",
        }

    def _format(self, command):
        """Compiles the plugins, and adds them to the command, which the broker is then started with."""
        classes, source = self.data_dir / "plugins", Path(__file__).with_name("Plugins.java")
        clients = next(path for path in jar_paths("broker") if path.name.startswith("kafka-clients"))
        compiler = find_java().executable.with_name("javac")
        subprocess.run([compiler, "-J-XX:TieredStopAtLevel=1", "-cp", clients, "-d", classes, source], check=True)
        command[command.index("-cp") + 1] += f"{os.pathsep}{classes}"
        command.insert(1, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={self.provider.jwks.as_uri()}")
        super()._format(command)
