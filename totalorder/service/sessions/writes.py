"""`Writes`: completes and checks the rows of an event's INSERTs, UPDATEs and DELETEs, and records their changes.

The statements of a flush name their rows and values, so the changes follow from their parameters. For any other
statement, and for custom types, the rows are read before and after it.
"""

from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from sqlalchemy import JSON, BinaryExpression, BindParameter, BooleanClauseList, and_, null, or_
from sqlalchemy.sql import operators

from totalorder.errors import Error
from totalorder.service.rows import statements
from totalorder.service.rows.queries import refuse
from totalorder.service.rows.tables import Field, Stored, Table
from totalorder.service.rows.workspace import Change, Rows
from totalorder.service.state import State

MAX_ROWS = 100_000
"""That one UPDATE or DELETE with a condition may match."""
_KEYS_PER_READ = 200
_NO_DEFAULTS = SimpleNamespace(prefetch=(), postfetch=(), effective_returning=None)
Parameters = dict[str, Any]


class Writes:
    """`is_plain` asks for exactly the writes of plain rows, where a Session's would differ.

    Attributes:
        journal: The change of each row by each statement.
        postponed: Its last changes, if neither the database nor the workspace has them yet.
        has_unseen_effects: Whether a trigger or a cascade may have changed rows since the State has reset this.
    """

    def __init__(self, state: State, *, is_plain: bool) -> None:
        self._state = state
        self._run = state._run
        self._workspace = state._run.workspace
        self._is_plain = is_plain
        self._has_effects = False
        self.has_unseen_effects = False
        self.journal: list[Change] = []
        self.postponed: list[Change] = []

    def undo(self, length: int) -> None:
        """Note that the database has rolled back to where the journal had this length."""
        for rows, key, _, _ in self.journal[length:]:
            rows.known.pop(key, None)
        del self.journal[length:]
        if self._has_effects:
            self._workspace.forget_models()

    def execute(self, statement: Any, parameters: Any, write: Callable[[Any], Any], read: Callable[..., Any]) -> Any:
        """Call `write` with the completed parameters, and return its result. `read` executes a query."""
        annotations = statement._annotations  # those of a bulk statement on a model with several tables
        sql = annotations.get("_emit_insert_table", annotations.get("_emit_update_table", statement.table))
        rows = self._workspace.by_name.get(getattr(sql, "fullname", ""))
        if rows is None:
            refuse(f"writes {sql.name}, which is not among the service's models", "Add it to `models`")

        is_many = not isinstance(parameters, Mapping) and bool(parameters)
        sets = [dict(each) for each in (parameters if is_many else [parameters or {}])]
        inline = _inline_values(statement, rows.table)
        if statement.is_insert:
            finish = self._insert(statement, rows, sets, inline)
        elif rows.table.is_exact and not inline and (binds := _key_binds(statement, rows.table, sets[0])):
            finish = self._change_by_key(statement, rows, sets, binds)
        else:
            finish = self._change_matching(statement, rows, sets, inline, read)

        self._has_effects |= rows.constraints.has_effects
        self._workspace.must_commit |= rows.constraints.is_deferred
        result = write(sets if is_many else sets[0])
        if finish is not None:
            self._run.guarded(finish)
        if rows.constraints.has_effects:
            self.has_unseen_effects = True
            self._workspace.forget_models()
        return result

    def postpone(self, statement: Any, parameters: Any) -> object:
        """Record a flush's statement without sending it, and return what the flush reads of a result.

        Returns None if only the database can tell its effect.
        """
        rows = self._workspace.by_name.get(statement.table.fullname)
        if rows is None or rows.constraints.has_effects or not rows.table.is_predictable:
            return None
        if statement._return_defaults or _inline_values(statement, rows.table):
            return None

        table = rows.table
        sets = [dict(each) for each in ([parameters] if isinstance(parameters, Mapping) else parameters)]
        if statement.is_insert:
            for each in sets:
                self._complete(table, each, {})
            stored = [self._convert(table, each) for each in sets]
            changes: list[Change] = [(rows, table.key_of(row), None, row) for row in stored]
        elif binds := _key_binds(statement, table, sets[0]):
            keys = self._load_keys(rows, sets, binds)
            changes = [(rows, key, rows.known.get(key), None) for key in keys]
        else:
            return None

        places = {(rows, key) for rows, key, _, _ in (*self.postponed, *changes)}
        is_as_expected = all((rows.known.get(key) is None) == statement.is_insert for _, key, _, _ in changes)
        if len(places) < len(self.postponed) + len(changes) or not is_as_expected:
            return None
        if statement.is_update:
            pairs = zip(changes, sets, strict=True)
            changes = [(rows, key, before, self._updated(table, each, before)) for (_, key, before, _), each in pairs]

        self.journal += changes
        self.postponed += changes
        context = SimpleNamespace(compiled=_NO_DEFAULTS, compiled_parameters=sets, executemany=len(sets) > 1)
        return SimpleNamespace(context=context, rowcount=len(sets), returned_defaults=None)

    def hand_over(self) -> None:
        """Give the postponed changes to the workspace, in their order."""
        for change in self.postponed:
            rows, key, _, after = change
            if after is not None and key not in rows.known:
                self._workspace.insert_unseen(rows, key, after)
            else:
                self._workspace.apply([change])
        self.postponed.clear()

    def _note(self, rows: Rows, key: Any, before: Stored | None, after: Stored | None) -> None:
        self.journal.append((rows, key, before, after))
        rows.known[key] = after

    def _note_read(self, rows: Rows, before: Stored | None, after: Stored | None) -> None:
        """Note a change whose rows the database has returned. SQLite may have taken a value that does not fit."""
        table = rows.table
        key = table.key_of(before or after or {}) if table.has_key else object()
        self.journal.append((rows, key, before, after))
        rows.known.pop(key, None)
        for field in table.fields if after is not None else ():
            if after is not None and (before is None or after[field.name] != before[field.name]):
                table.stores[field.name](_shown(field, after[field.name]))

    def _convert(self, table: Table, parameters: Parameters) -> Stored:
        """Replace each value with what its column would store. Returns their stored forms."""
        stored = {}
        for key, value in parameters.items():
            if (field := table.by_key.get(key)) is not None and field.is_exact:
                is_null = value is JSON.NULL or value is null()
                stored[field.name] = own = table.stores[field.name](None if is_null else value)
                if own is not None:
                    parameters[key] = _shown(field, own)
                elif field.codec.kind == "json" and self._is_plain:
                    parameters[key] = null()
        return stored

    # --- inserts ------------------------------------------------------------------------------------------------------

    def _insert(
        self, statement: Any, rows: Rows, sets: Sequence[Parameters], inline: Mapping[str, Any]
    ) -> Callable[[], None] | None:
        if statement.select is not None or statement._multi_values or statement._post_values_clause is not None:
            remedy = "Use session.add(), or pass a list of rows as the second argument of execute()"
            refuse("inserts from a SELECT or a list in values(), or has ON CONFLICT", remedy)

        table = rows.table
        for parameters in sets:
            self._complete(table, parameters, inline)
        stored = [self._convert(table, parameters) for parameters in sets]

        if not table.has_key:
            blank = dict.fromkeys(table.stores)
            self.journal += [(rows, object(), None, blank | row) for row in stored]
            return None
        if all(len(row) == len(table.fields) for row in stored):
            for row in stored:
                self._note(rows, table.key_of(row), None, row)
            return None

        if not all(field.column.key in sets[0] for field in table.key_fields):
            refuse(f"leaves a primary key of {table.name} to the database", "Give it a value")
        return lambda: self._read_inserted(rows, sets)

    def _complete(self, table: Table, parameters: Parameters, inline: Mapping[str, Any]) -> None:
        for key, value in inline.items():
            if isinstance(value, BindParameter) and value.unique:
                parameters.setdefault(key, value.effective_value)

        for field in table.fields:
            key = field.column.key
            if field in table.numbered and (key not in inline or key in parameters):
                parameters[key] = self._state._number(table, field, parameters.get(key))
            elif key in parameters or key in inline or field.name in table.left:
                continue
            elif (make := table.defaults.get(field.name)) is not None:
                parameters[key] = make(self._state)
            else:
                parameters[key] = null() if isinstance(field.column.type, JSON) else None  # not the database's default

    def _read_inserted(self, rows: Rows, sets: Sequence[Parameters]) -> None:
        table = rows.table
        keys = [and_(*(it.column == each[it.column.key] for it in table.key_fields)) for each in sets]
        for start in range(0, len(keys), _KEYS_PER_READ):
            query = statements.select_all(table).where(or_(*keys[start : start + _KEYS_PER_READ]))
            for row in table.loaded(self._workspace.connection.execute(query).all()):
                self._note_read(rows, None, row)

    # --- updates and deletes ------------------------------------------------------------------------------------------

    def _change_by_key(
        self, statement: Any, rows: Rows, sets: Sequence[Parameters], binds: Sequence[str]
    ) -> Callable[[], None] | None:
        table = rows.table
        keys = self._load_keys(rows, sets, binds)
        for parameters, key in zip(sets, keys, strict=True):
            before = rows.known.get(key)
            if key is not None:
                parameters.update(zip(binds, (key,) if table.key_name else key, strict=True))
            after = self._updated(table, parameters, before) if statement.is_update else None
            if before is not None:
                self._note(rows, key, before, after)
        return None

    def _load_keys(self, rows: Rows, sets: Sequence[Parameters], binds: Sequence[str]) -> list[Any]:
        table = rows.table
        given = [each[binds[0]] if table.key_name else tuple(each[name] for name in binds) for each in sets]
        keys = list(map(table.key_from, given))
        if missing := [key for key in keys if key is not None and key not in rows.known]:
            self._run.guarded(lambda: self._workspace.load(rows, missing))
        return keys

    def _updated(self, table: Table, parameters: Parameters, before: Stored | None) -> Stored | None:
        after = (before or {}) | self._convert(table, parameters)
        is_changed = after != before and (table, before and table.key_of(before)) not in self._state._replaced
        for name, make in table.updates.items():
            field = table.by_name[name]
            if self._is_plain and before is not None:
                is_due = is_changed and after[name] == before[name]
            else:
                is_due = field.column.key not in parameters
            if is_due:
                after[name] = table.stores[name](make(self._state))
            parameters[field.column.key] = _shown(field, after[name])

        if before is not None and table.key_of(after) != table.key_of(before):
            table.refuse_key()
        return after

    def _change_matching(
        self,
        statement: Any,
        rows: Rows,
        sets: Sequence[Parameters],
        inline: Mapping[str, Any],
        read: Callable[..., Any],
    ) -> Callable[[], None] | None:
        table = rows.table
        if statement.is_update and not table.has_key:
            refuse(f"updates {table.name}, which has no primary key", "Delete and insert the rows, or add a key")

        query = statements.select_all(table).limit(MAX_ROWS + 1)
        if statement.whereclause is not None:
            query = query.where(statement.whereclause)
        found: list[Stored] = []
        for parameters in sets:
            found += table.loaded(read(query, parameters).all())
            if statement.is_update:
                for name, make in table.updates.items():
                    if (key := table.by_name[name].column.key) not in inline and key not in parameters:
                        parameters[key] = make(self._state)
                self._convert(table, parameters)
        if len(found) > MAX_ROWS:
            raise Error(f"A statement changes more than {MAX_ROWS:,} rows", remedy="Divide it among several events")
        return lambda: self._read_changed(rows, found, is_update=statement.is_update)

    def _read_changed(self, rows: Rows, found: Sequence[Stored], *, is_update: bool) -> None:
        table = rows.table
        if not table.has_key:
            for before in found:
                self._note_read(rows, before, None)
            return

        earlier = {table.key_of(row): row for row in found}
        loaded = statements.load(self._workspace.connection, table, list(earlier)) if earlier else []
        later = {table.key_of(row): row for row in loaded}
        if is_update and later.keys() != earlier.keys():
            table.refuse_key()
        for key, before in earlier.items():
            self._note_read(rows, before, later.get(key))


def _shown(field: Field, stored: Any) -> Any:
    return stored if stored is None or field.codec.show is None else field.codec.show(stored)


def _inline_values(statement: Any, table: Table) -> dict[str, Any]:
    """Return the arguments of `values()`, by the key of their column."""
    pairs = getattr(statement, "_ordered_values", None) or (getattr(statement, "_values", None) or {}).items()
    keys = {field.name: field.column.key for field in table.fields}
    return {keys.get(key, key) if isinstance(key, str) else key.key: value for key, value in pairs}


def _key_binds(statement: Any, table: Table, parameters: Parameters) -> list[str] | None:
    """Return the parameter for each column of the key, if a statement's condition is only that, as in a flush."""
    where = statement.whereclause
    is_list = isinstance(where, BooleanClauseList) and where.operator is operators.and_
    binds = {}
    for clause in where.clauses if is_list else [where]:
        is_equality = isinstance(clause, BinaryExpression) and clause.operator is operators.eq
        if not is_equality or not isinstance(clause.right, BindParameter) or clause.right.key not in parameters:
            return None
        binds[clause.left] = clause.right.key

    columns = [field.column for field in table.key_fields]
    is_known = table.has_key and not (statement.is_update and table.left_at_update)
    return [binds[column] for column in columns] if is_known and binds.keys() == set(columns) else None
