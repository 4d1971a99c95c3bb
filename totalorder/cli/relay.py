"""`totalorder relay`: runs a relay, and has commands for its keys, tokens and status."""

import json
import re
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast

import typer

from totalorder.cli.admin.metrics_options import LOOPBACK, MetricsHost, MetricsPort
from totalorder.cli.options import DEFAULT_CONNECTION, ClientName, Connection, Json, notice_if_slow, option, printable
from totalorder.common.extras import require
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from totalorder.relay.server.feed import Feed

_SECONDS = {"": 1, "s": 1, "m": 60, "h": 3_600, "d": 86_400}


def register(app: typer.Typer) -> None:
    """Add the command group."""
    group = typer.Typer(rich_markup_mode=None)
    group.callback(invoke_without_command=True)(run)
    group.command("keygen", help="Create a signing key and the key set for --jwks.")(keygen)
    group.command("token", help="Print a signed token for a client.")(token)
    group.command("status", help="Show the trees, clients and lag of a running relay.")(status)
    app.add_typer(
        group,
        name="relay",
        short_help="Serve a domain to browsers over WebSocket and SSE.",
        help="Serve a domain to browsers and light clients over WebSocket and SSE.",
    )


def _names(given: list[str] | None) -> list[str]:
    return list(dict.fromkeys(name.strip() for names in given or () for name in names.split(",")))


def run(
    context: typer.Context,
    topics: Annotated[
        list[str] | None, option("--topics TOPIC,...", "The topics to serve. Default: the whole domain.")
    ] = None,
    listen: Annotated[str, option("--listen HOST:PORT", "The address for clients.")] = "127.0.0.1:8470",
    live: Annotated[
        bool, option("--live", "Deliver events before their stamps to the clients that request it.")
    ] = False,
    jwks: Annotated[
        Path | None, option("--jwks FILE", "Require tokens that are signed by a key in this key set.")
    ] = None,
    audience: Annotated[str | None, option("--audience TEXT", "Require this `aud` claim in tokens.")] = None,
    issuer: Annotated[str | None, option("--issuer TEXT", "Require this `iss` claim in tokens.")] = None,
    clock_skew_s: Annotated[
        float, option("--clock-skew-s SECONDS", "How far the clock that signs tokens may differ from the relay's.")
    ] = 30,
    public: Annotated[bool, option("--public", "Serve anyone without a token, also beyond loopback.")] = False,
    origin: Annotated[
        list[str] | None, option("--origin URL", "Allow pages from this origin, or * for any. Repeatable.")
    ] = None,
    publish: Annotated[
        list[str] | None, option("--publish TOPIC,...", "The Kafka topics that clients may POST events to.")
    ] = None,
    tls_cert: Annotated[Path | None, option("--tls-cert FILE", "Serve HTTPS with this PEM certificate.")] = None,
    tls_key: Annotated[Path | None, option("--tls-key FILE", "The private key of --tls-cert.")] = None,
    history_mb: Annotated[float, option("--history-mb MIB", "Memory for recent events.")] = 256,
    replays: Annotated[int, option("--replays N", "The most replays of older events that run at once.")] = 4,
    max_clients: Annotated[int, option("--max-clients N", "The most clients that are connected at once.")] = 10_000,
    drain_s: Annotated[
        float, option("--drain-s SECONDS", "How long to keep serving after SIGTERM, while /health fails.")
    ] = 5,
    reuse_port: Annotated[bool, option("--reuse-port", "Share the port with other relays, to use more cores.")] = False,
    upstream: Annotated[
        list[str] | None, option("--upstream URL", "Run as a leaf: read from this relay, not Kafka. Repeatable.")
    ] = None,
    where: Annotated[
        str | None, option("--where FILTER", "Have the upstream relay send only the events that match.")
    ] = None,
    upstream_token_file: Annotated[
        Path | None, option("--upstream-token-file FILE", "The token for the upstream relay.")
    ] = None,
    upstream_ca: Annotated[
        Path | None, option("--upstream-ca FILE", "The certificate authority of the upstream relay.")
    ] = None,
    peer_listen: Annotated[
        str | None, option("--peer-listen HOST:PORT", "Run in a mesh of relays, and accept their links here.")
    ] = None,
    peer_advertise: Annotated[
        str | None, option("--peer-advertise HOST:PORT", "The address that other relays connect to, if it differs.")
    ] = None,
    join: Annotated[
        list[str] | None, option("--join HOST:PORT", "The peer address of a relay in the mesh. Repeatable.")
    ] = None,
    peer_cert: Annotated[Path | None, option("--peer-cert FILE", "This relay's PEM certificate for the mesh.")] = None,
    peer_key: Annotated[Path | None, option("--peer-key FILE", "The private key of --peer-cert.")] = None,
    peer_ca: Annotated[Path | None, option("--peer-ca FILE", "The certificate authority of the mesh.")] = None,
    replaces: Annotated[
        str | None, option("--replaces ID", "Take the place of this dead or slow relay in the mesh.")
    ] = None,
    client: ClientName = "kafka-python",
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
    connection: Connection = DEFAULT_CONNECTION,
) -> None:
    """Run a relay until SIGINT or SIGTERM."""
    require("relay")
    if context.invoked_subcommand is not None:
        return

    from totalorder.common.user_input import parse_address
    from totalorder.monitoring.nodes import RelayMetrics
    from totalorder.monitoring.server import serving
    from totalorder.relay.mesh.settings import MeshSettings
    from totalorder.relay.mesh.source import MeshSource
    from totalorder.relay.server.process import run_relay
    from totalorder.relay.server.relay import Relay
    from totalorder.relay.server.settings import DEFAULT_PORT, RelaySettings

    if not upstream and (where is not None or upstream_token_file or upstream_ca):
        raise SettingsError(
            "--where, --upstream-token-file and --upstream-ca need --upstream",
            remedy="To limit what a client reads, put the filter into its token: totalorder relay token --where",
        )
    if upstream and publish:
        raise SettingsError("A leaf relay cannot publish", remedy="Send events to a relay that reads Kafka")
    if peer_listen is None and (join or peer_advertise or peer_cert or peer_key or peer_ca or replaces is not None):
        raise SettingsError(
            "--join, --replaces and the other --peer flags need --peer-listen",
            remedy="Add the address at which other relays reach this one, such as --peer-listen 127.0.0.1:8471",
        )
    if upstream and peer_listen is not None:
        raise SettingsError("A leaf relay cannot be part of a mesh", remedy="Use either --upstream or --peer-listen")
    host, port = parse_address("--listen", listen, DEFAULT_PORT)
    settings = RelaySettings(
        host=host,
        port=port,
        topics=None if topics is None else _names(topics),
        where=where,
        live=live,
        publish=_names(publish),
        jwks=jwks,
        audience=audience,
        issuer=issuer,
        clock_skew_s=clock_skew_s,
        public=public,
        origins=origin or (),
        tls_cert=tls_cert,
        tls_key=tls_key,
        reuse_port=reuse_port,
        history_mb=history_mb,
        replays=replays,
        max_clients=max_clients,
        drain_s=drain_s,
    )
    arguments = connection.arguments
    feed: Feed
    if upstream:
        from totalorder.relay.server.upstream import UpstreamFeed

        feed = UpstreamFeed(upstream, settings.trees, where=where, token_file=upstream_token_file, ca_file=upstream_ca)
    else:
        from totalorder.relay.server.kafka import KafkaFeed

        library = cast("Literal['kafka-python', 'confluent']", client)  # The Reader checks it.
        feed = KafkaFeed(client=library, **arguments)
    mesh = None
    if peer_listen is not None:
        mesh_settings = MeshSettings(
            listen=peer_listen,
            advertise=peer_advertise,
            join=_names(join),
            cert=peer_cert,
            key=peer_key,
            ca=peer_ca,
            replaces=replaces,
        )
        mesh = MeshSource(mesh_settings, feed)

    async def create() -> Relay:
        from totalorder.relay.server.publisher import KafkaPublisher

        Relay.check(settings)
        addresses = upstream or [connection.bootstrap_servers]
        with notice_if_slow(f"Connecting to {', '.join(addresses)} ... (Ctrl-C stops)"):
            await feed.open()
        publisher = None
        if publish:
            publisher = KafkaPublisher(topics=settings.publish, **arguments)
        relay = Relay(settings, feed, source=mesh, publisher=publisher)
        if mesh is not None:
            mesh.on_replaced = relay.stop
        return relay

    metrics = RelayMetrics(connection.domain)

    def announce(relay: Relay) -> None:
        metrics.watch(relay, relay.origin.domain)
        served = "all topics" if settings.topics is None else printable(", ".join(settings.topics).encode())
        mode = " live" if live else ""
        print(f"Serving {served} of the domain {relay.origin.domain}{mode} at {relay.url}/ (Ctrl-C stops)", flush=True)

    with nullcontext() if metrics_port is None else serving(metrics, metrics_port, metrics_host):
        run_relay(create, announce, max_clients=max_clients)


def keygen(
    key: Annotated[Path, option("--key FILE", "Where to write the private key.")] = Path("private.pem"),
    jwks: Annotated[Path, option("--jwks FILE", "Where to write the key set.")] = Path("keys.json"),
) -> None:
    """Create the two files. Existing files are never overwritten."""
    from totalorder.relay.tokens import generate_keys

    generate_keys(key, jwks)
    print(f"Wrote the private key to {key}. Keep it secret, and sign tokens with: totalorder relay token --key {key}")
    print(f"Wrote the key set to {jwks}. Start relays with: totalorder relay --jwks {jwks}")


def token(
    key: Annotated[Path, option("--key FILE", "The private key, in PEM format.")],
    read: Annotated[
        list[str] | None, option("--read TOPIC,...", "The topics that may be read. A final * matches any text.")
    ] = None,
    publish: Annotated[list[str] | None, option("--publish TOPIC,...", "The topics that may be written.")] = None,
    where: Annotated[str | None, option("--where FILTER", "A filter that the client cannot widen.")] = None,
    may_see_status: Annotated[bool, option("--status", "Allow `totalorder relay status`.")] = False,
    ttl: Annotated[str, option("--ttl TIME", "How long the token is valid, such as 90s, 15m, 1h or 7d.")] = "1h",
    audience: Annotated[str | None, option("--audience TEXT", "The `aud` claim.")] = None,
    issuer: Annotated[str | None, option("--issuer TEXT", "The `iss` claim.")] = None,
    key_id: Annotated[str | None, option("--key-id TEXT", "The `kid` header.")] = None,
) -> None:
    """Print the token on standard output."""
    from totalorder.relay.tokens import sign_token
    from totalorder.subscriber.filters import Filter

    duration = re.fullmatch(r"([1-9][0-9]{0,8})([smhd]?)", ttl)
    if duration is None:
        raise SettingsError(f"Invalid --ttl: {ttl!r}", remedy="Use a number and a unit, such as 90s, 15m, 1h or 7d")
    if not (read or publish or may_see_status):
        raise SettingsError("The token would allow nothing", remedy="Add --read, --publish or --status")
    claims = {
        "read": _names(read),
        "publish": _names(publish),
        "where": None if where is None else Filter.parse(where).text,
        "status": may_see_status,
        "aud": audience,
        "iss": issuer,
    }
    ttl_s = int(duration[1]) * _SECONDS[duration[2]]
    print(sign_token(key, {name: value for name, value in claims.items() if value}, ttl_s=ttl_s, key_id=key_id))


def status(
    url: Annotated[str, typer.Argument(help="The relay's address.")] = "http://127.0.0.1:8470",
    bearer: Annotated[
        str | None, option("--token TOKEN", "A token made with --status, if the relay requires tokens.")
    ] = None,
    ca: Annotated[Path | None, option("--ca FILE", "The certificate authority of the relay.")] = None,
    as_json: Json = False,
) -> None:
    """Print the status. The exit code is 1 unless the relay is healthy."""
    from totalorder.relay.client.status import fetch_status, status_lines

    found = fetch_status(url, token=bearer, ca_file=ca)
    lines = [json.dumps(found)] if as_json else [printable(line.encode()) for line in status_lines(found)]
    sys.stdout.write("\n".join(lines) + "\n")
    if found["status"] != "ok":
        raise typer.Exit(1)
