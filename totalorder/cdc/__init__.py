"""Change data capture: whole transactions from Debezium's PostgreSQL connector, in commit order (docs/adr/0052)."""

from totalorder.cdc.changes import Change, Transaction
from totalorder.cdc.cursor import Cursor
from totalorder.cdc.errors import IncompleteTransaction, UnsupportedRecord
from totalorder.cdc.transactions import Transactions

__all__ = ["Change", "Cursor", "IncompleteTransaction", "Transaction", "Transactions", "UnsupportedRecord"]
