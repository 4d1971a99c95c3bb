"""Sets Django up once, and points its aliases at the databases of tests."""

from contextlib import suppress

import django
import sqlalchemy
from django.conf import settings
from django.db import connections

if not settings.configured:
    settings.configure(DATABASES={"default": {}}, DEFAULT_AUTO_FIELD="django.db.models.AutoField")
    django.setup()


def use_database(alias, url, **options):
    """Make an alias stand for the database with this SQLAlchemy URL, and return this thread's connection."""
    url = sqlalchemy.make_url(url)
    found = {"ENGINE": f"django.db.backends.{url.get_backend_name().replace('sqlite', 'sqlite3')}", "OPTIONS": options}
    found |= {"NAME": url.database, "USER": url.username or "", "HOST": url.query.get("host", "")}
    with suppress(AttributeError):
        del connections[alias]
    connections.settings[alias] = connections.configure_settings({"default": found})["default"]
    return connections[alias]
