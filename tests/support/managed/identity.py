"""An OIDC token endpoint on loopback, with its own certificate and signing key."""

import base64
import datetime
import ipaddress
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

SECRET = 's3"cr\\et;='
AUDIENCE, ISSUER = "kafka", "tests"


class IdentityProvider:
    """Issues tokens to any client id with SECRET. Tests change `lifetime_s`, and `reply` to imitate a failure."""

    def __init__(self, folder):
        self.lifetime_s, self.reply, self.requests = 3600, None, []
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.certificate, self.key_store, self.jwks = folder / "ca.pem", folder / "server.pem", folder / "jwks.json"
        self._write_files()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.key_store)
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self._server.provider = self
        self.url = f"https://127.0.0.1:{self._server.server_port}/token"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()

    def token(self, user, audience=AUDIENCE):
        """A signed JWT for this user."""
        now = int(time.time())
        claims = {"sub": user, "aud": audience, "iat": now, "exp": now + self.lifetime_s, "scope": "kafka"}
        claims["iss"] = ISSUER
        return jwt.encode(claims, jwt.Key.load(self._key, "ES256"), "ES256", headers={"kid": "one"})

    def settings(self, user, secret=SECRET):
        """The login in librdkafka's spelling, for a broker that has this provider's certificate."""
        return {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.certificate),
            "sasl.mechanisms": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": self.url,
            "sasl.oauthbearer.client.id": user,
            "sasl.oauthbearer.client.secret": secret,
            "sasl.oauthbearer.scope": "kafka",
            "sasl.oauthbearer.extensions": "logicalCluster=lkc-1",
            "https.ca.location": str(self.certificate),
        }

    def _write_files(self):
        name, now = x509.Name.from_rfc4514_string("CN=localhost"), datetime.datetime.now(datetime.UTC)
        day, address = datetime.timedelta(days=1), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
        builder = x509.CertificateBuilder(name, name, self._key.public_key(), 1, now - day, now + day)
        builder = builder.add_extension(x509.SubjectAlternativeName([address]), critical=False)
        pem = serialization.Encoding.PEM
        certificate = builder.sign(self._key, hashes.SHA256()).public_bytes(pem)
        key = self._key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        self.certificate.write_bytes(certificate)
        self.key_store.write_bytes(key + certificate)
        public = jwt.algorithms.ECAlgorithm.to_jwk(self._key.public_key(), as_dict=True)
        self.jwks.write_text(json.dumps({"keys": [public | {"kid": "one", "alg": "ES256", "use": "sig"}]}))


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        provider = self.server.provider
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        user, _, secret = base64.b64decode(self.headers["Authorization"].split()[1]).decode().partition(":")
        provider.requests.append((user, self.headers["User-Agent"], form))
        if provider.reply is not None:
            status, content = provider.reply
        elif secret == SECRET and form["grant_type"] == ["client_credentials"]:
            status, content = 200, {"access_token": provider.token(user), "expires_in": provider.lifetime_s}
        else:
            status, content = 401, {"error": "invalid_client"}
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Location", provider.url)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
