"""A Django app whose management command applies each payment exactly once.

pip install django 'psycopg[binary]'
export DJANGO_SETTINGS_MODULE=django_ledger.settings
python -m django test django_ledger    # needs no Kafka
python -m django migrate --run-syncdb
totalorder parked create ledger.parked
python -m django apply_payments
"""
