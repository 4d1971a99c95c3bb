"""Client settings in the forms that providers show, translated for all three clients. Nothing connects anywhere."""

from types import SimpleNamespace

import pytest
from hypothesis import given, strategies as st

from totalorder.config import make_settings
from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.kafka.auth import logins, tokens
from totalorder.kafka.auth.jaas import user_and_password
from totalorder.kafka.auth.java import java_failure
from totalorder.kafka.config import check_settings, client_settings, for_java, plain_names, server_list
from totalorder.kafka.librdkafka.config import IGNORED, consumer_settings
from totalorder.kafka.properties import read_properties

PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
HEAD = "bootstrap.servers=SASL_SSL://broker.invalid:9092\nsecurity.protocol=SASL_SSL\n"
PASSWORDS = {
    "java": f"""# Required connection configs
sasl.jaas.config={PLAIN} username='KEY' password='a/b+c==';
sasl.mechanism=PLAIN
client.dns.lookup=use_all_dns_ips
session.timeout.ms=45000
acks=all
client.id=java-client-1
schema.registry.url=https://{{{{ SR_ENDPOINT }}}}
basic.auth.credentials.source=USER_INFO
""",
    "librdkafka": "sasl.mechanisms=PLAIN\nsasl.username=KEY\nsasl.password=a/b+c==\n",
    "continued": f"""sasl.mechanism : PLAIN
sasl.jaas.config={PLAIN} \\
    username="KEY" \\
    password="a/b+c\\u003d\\=";
! TLS
ssl.protocol=TLSv1.2
ssl.enabled.protocols=TLSv1.2
ssl.endpoint.identification.algorithm=HTTPS
group.id=my-group
auto.offset.reset=earliest
key.serializer=org.apache.kafka.common.serialization.StringSerializer
""",
}
URL = "sasl.oauthbearer.token.endpoint.url=https://login.invalid/token\n"
OIDC = logins.OidcLogin(
    url="https://login.invalid/token", client_id="id", client_secret="s", scope="k", extensions=(("pool", "p-1"),)
)
JAVA_OIDC = f"""sasl.mechanism=OAUTHBEARER
{URL}sasl.login.connect.timeout.ms=15000
sasl.login.callback.handler.class=org.apache.kafka.common.security.oauthbearer.secured.OAuthBearerLoginCallbackHandler
sasl.jaas.config={logins.OAUTH_MODULE} required clientId='id' scope='k' clientSecret='s' extension_pool='p-1';
"""
LIBRDKAFKA_OIDC = f"""sasl.mechanisms=OAUTHBEARER
{URL}sasl.oauthbearer.method=oidc
sasl.oauthbearer.client.id=id
sasl.oauthbearer.client.secret=s
sasl.oauthbearer.scope=k
sasl.oauthbearer.extensions=pool=p-1
"""
MSK = """sasl.mechanism = AWS_MSK_IAM
sasl.jaas.config = software.amazon.msk.auth.iam.IAMLoginModule required awsProfileName="shop";
sasl.client.callback.handler.class = software.amazon.msk.auth.iam.IAMClientCallbackHandler
"""
SHADED_MSK_OAUTH = f"""sasl.mechanism=OAUTHBEARER
sasl.jaas.config=kafkashaded.{logins.OAUTH_MODULE} required;
{logins.LOGIN_HANDLER}=shadedmskiam.{logins.MSK_HANDLER}
{logins.CLIENT_HANDLER}=shadedmskiam.{logins.MSK_HANDLER}
"""
TOKENS = {
    "java": (JAVA_OIDC, OIDC),
    "librdkafka": (LIBRDKAFKA_OIDC, OIDC),
    "msk": (MSK, logins.MskLogin(profile="shop")),
    "msk short": ("sasl.mechanism=AWS_MSK_IAM", logins.MskLogin()),
}


def written(tmp_path, text, encoding="utf-8"):
    path = tmp_path / "client.properties"
    path.write_bytes(text.encode(encoding))
    return path


def of_job(path):
    return make_settings(topics=("a",), checkpoint_dir="x", kafka_config=str(path))


@pytest.mark.parametrize("saved", [("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16")])
@pytest.mark.parametrize("name", PASSWORDS)
def test_a_password_snippet_works_as_pasted(tmp_path, name, saved):
    path = written(tmp_path, (HEAD + PASSWORDS[name]).replace("\n", saved[0]), saved[1])
    job = of_job(path)
    assert server_list(job.bootstrap_servers) == ["broker.invalid:9092"]
    assert (job.kafka["sasl.mechanism"], user_and_password(job.kafka["sasl.jaas.config"])) == (
        "PLAIN",
        ("KEY", "a/b+c=="),
    )
    for kafka in (read_properties(path).kafka, job.kafka):
        check_settings(kafka)
        assert client_settings(kafka, "admin")["sasl_plain_password"] == "a/b+c=="
        assert consumer_settings(job.bootstrap_servers, kafka)["sasl.password"] == "a/b+c=="


@pytest.mark.parametrize("name", TOKENS)
def test_a_token_snippet_means_the_same_login_for_every_client(tmp_path, monkeypatch, name):
    text, login = TOKENS[name]
    asked = []
    monkeypatch.setattr(tokens, "source_of", lambda found, _: asked.append(found) or SimpleNamespace(token=str))
    path = written(tmp_path, HEAD + text)
    java = of_job(path).kafka
    assert java["sasl.mechanism"] == "OAUTHBEARER"
    assert java[logins.LOGIN_HANDLER] == (logins.OIDC_HANDLER if login is OIDC else logins.MSK_HANDLER)
    assert for_java(java) == java
    for kafka in (read_properties(path).kafka, java):
        check_settings(kafka)
        assert client_settings(kafka, "consumer")["sasl_mechanism"] == "OAUTHBEARER"
        assert consumer_settings("broker.invalid:9092", kafka)["sasl.mechanism"] == "OAUTHBEARER"
    assert asked == [login, login]


@pytest.mark.parametrize(
    ("text", "login"),
    [
        (JAVA_OIDC.replace("org.apache.", "kafkashaded.org.apache."), OIDC),
        (MSK.replace("software.", "shadedmskiam.software."), logins.MskLogin(profile="shop")),
        (SHADED_MSK_OAUTH, logins.MskLogin()),
    ],
    ids=["oidc", "msk", "msk with oauthbearer"],
)
def test_the_shaded_login_classes_of_databricks_are_kept(tmp_path, monkeypatch, text, login):
    asked = []
    monkeypatch.setattr(tokens, "source_of", lambda found, _: asked.append(found) or SimpleNamespace(token=str))
    path = written(tmp_path, HEAD + text)
    given, java = read_properties(path).kafka, of_job(path).kafka
    for name in ("sasl.mechanism", logins.LOGIN_HANDLER, logins.CLIENT_HANDLER):
        assert java.get(name) == given.get(name)
    assert java[logins.JAAS].split()[0] == given[logins.JAAS].split()[0]
    assert for_java(java) == java
    assert client_settings(java, "consumer")["sasl_mechanism"] == "OAUTHBEARER"
    assert consumer_settings("broker.invalid:9092", java)["sasl.mechanism"] == "OAUTHBEARER"
    assert asked == [login]


@pytest.mark.parametrize("left_out", [logins.JAAS, logins.LOGIN_HANDLER, logins.CLIENT_HANDLER])
@pytest.mark.parametrize("text", [JAVA_OIDC + LIBRDKAFKA_OIDC, MSK], ids=["oidc", "msk"])
def test_one_shaded_class_makes_the_added_ones_shaded(tmp_path, text, left_out):
    text = text.replace("org.apache.", "kafkashaded.org.apache.").replace("software.", "shadedmskiam.software.")
    kept = [line for line in text.splitlines() if not line.startswith((left_out, "sasl.mechanisms"))]
    java = of_job(written(tmp_path, HEAD + "\n".join(kept))).kafka
    classes = [java[name] for name in (logins.JAAS, logins.LOGIN_HANDLER, logins.CLIENT_HANDLER) if name in java]
    assert [name.startswith(("kafkashaded.org.", "shadedmskiam.software.")) for name in classes] == [True, True]


@given(st.text(), st.text())
def test_any_user_and_password_survive_the_jaas_line(user, password):
    kafka = plain_names({"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": user, "sasl.password": password})
    line = for_java(kafka)["sasl.jaas.config"]
    assert "ScramLoginModule" in line
    assert user_and_password(line) == (user.strip(), password.strip())


def test_every_name_that_librdkafka_ignores_is_accepted_by_kafka_python():
    for name in IGNORED:
        try:
            check_settings({name: "1"})
        except SettingsError as error:
            assert "Unknown" not in str(error)  # noqa: PT017


OAUTH = {"security.protocol": "SASL_SSL", "sasl.mechanism": "OAUTHBEARER"}
CLIENT = {"sasl.oauthbearer.client.id": "i", "sasl.oauthbearer.client.secret": "s"}


@pytest.mark.parametrize(
    ("kafka", "message"),
    [
        (OAUTH, "No source of tokens"),
        (OAUTH | {logins.ENDPOINT: "https://login.invalid"}, "needs a client id and a secret"),
        (OAUTH | CLIENT | {logins.ENDPOINT: "file:///token"}, "not an http or https URL"),
        (OAUTH | CLIENT | {logins.ENDPOINT: "https://login.invalid:port"}, "not an http or https URL"),
        (OAUTH | {logins.ENDPOINT: "https://login.invalid", logins.CALLBACK: "a:b"}, "more than one source"),
        (OAUTH | {logins.LOGIN_HANDLER: "com.example.Handler"}, "cannot run a Java class.*token.callback"),
        (OAUTH | {logins.CALLBACK: "eyJ.pasted.token"}, "is not a function"),
        (OAUTH | {logins.JAAS: f"{PLAIN};"}, "does not name a token login module"),
        ({logins.CALLBACK: "a:b"}, "kafka.sasl.mechanism is not OAUTHBEARER"),
        (OAUTH | {"security.protocol": "SSL", logins.CALLBACK: "a:b"}, "does not use SASL"),
        (
            OAUTH | {"sasl.mechanism": "AWS_MSK_IAM", logins.JAAS: "IAMLoginModule required awsRoleExternalId='x';"},
            "Unsupported option .* awsRoleExternalId",
        ),
        ({"acks": "1"}, "acks cannot be set"),
        ({"ssl.protocol": "TLSv1"}, "Use TLSv1.2 or TLSv1.3"),
        ({"ssl.enabled.protocols": "TLSv1.3"}, "set that on the brokers"),
    ],
)
def test_a_login_that_cannot_work_is_refused(kafka, message):
    with pytest.raises(SettingsError, match=message):
        check_settings(kafka)


def test_a_job_takes_a_callback_only_beside_a_java_handler():
    given = {"topics": ("a",), "checkpoint_dir": "x"}
    with pytest.raises(SettingsError, match=r"cannot call a Python function.*token.endpoint.url instead"):
        make_settings(**given, kafka=OAUTH | {logins.CALLBACK: "app:token"})
    with pytest.raises(SettingsError, match="name a function as text"):
        make_settings(**given, kafka=OAUTH | {logins.CALLBACK: str})
    both = OAUTH | {logins.CALLBACK: "app:token", logins.LOGIN_HANDLER: "com.example.Handler"}
    assert make_settings(**given, kafka=both).kafka.items() >= both.items()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"sasl.jaas.config={PLAIN}\n  username='u'\n  password='hidden';", "line 2 does not start with the name"),
        ("sasl.password={{ CLUSTER_API_SECRET }}hidden", "Placeholder in .*sasl.password on line 1"),
        ("#" * 1_000_001, "more than 1,000,000 bytes"),
    ],
    ids=["no backslash", "placeholder", "large"],
)
def test_a_faulty_file_is_refused_without_its_secrets(tmp_path, text, message):
    with pytest.raises(SettingsError, match=message) as error:
        read_properties(written(tmp_path, text))
    assert "hidden" not in str(error.value)


def test_failures_of_the_java_client_are_explained():
    missing = (
        f"Invalid value {logins.MSK_HANDLER} for configuration {logins.LOGIN_HANDLER}: Class X could not be found."
    )
    assert isinstance(java_failure(missing), EnvironmentProblem)
    assert "aws-msk-iam-auth" in java_failure(missing).remedy
    assert (
        "topic d.stamps"
        in java_failure("TopicAuthorizationException: Not authorized to access topics: [d.stamps]").what
    )
    assert java_failure("org.apache.kafka.common.errors.TimeoutException: late") is None
