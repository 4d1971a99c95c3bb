"""The database is a SQLite file, or PostgreSQL if PGDATABASE is set. The driver reads the other PG variables itself."""

import os

INSTALLED_APPS = ["django_ledger"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "ledger.db", "TEST": {"NAME": "test.db"}}}
if "PGDATABASE" in os.environ:
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}

KAFKA_SERVERS = os.environ.get("KAFKA_SERVERS", "localhost:9092")
DOMAIN = os.environ.get("DOMAIN", "bank")
