"""Raises the errors that `option_table` lists.

A caller names each option or feature that the user has given, and maps it to its text in a message, such as a flag.
"""

from collections.abc import Collection, Mapping

from totalorder.errors import SettingsError
from totalorder.subscriber.option_table import COMBINATIONS, OPTIONS, VALUES, Combination, Kind

_ROWS = {**OPTIONS, **VALUES}


def check_options(kind: Kind, given: Mapping[str, object]) -> None:
    """Raise SettingsError if the kind refuses one of the options or values."""
    for name, text in given.items():
        if name in _ROWS and (refusal := _ROWS[name].refused.get(kind)) is not None:
            raise SettingsError(refusal.what.format(option=text), remedy=refusal.remedy)


def refused_combination(features: Collection[str]) -> Combination | None:
    """Return the first combination that refuses a consumer with exactly these features."""
    for combination in COMBINATIONS:
        has_all = all(name in features for name in combination.features)
        if has_all and not any(name in features for name in combination.unless):
            return combination
    return None


def combination_error(given: Mapping[str, object]) -> SettingsError:
    """Return the error for features that cannot be combined."""
    combination = refused_combination(given)
    assert combination is not None, f"the table does not refuse {list(given)}"
    what, remedy = combination.refusal
    return SettingsError(what.format_map(given), remedy=remedy)


def check_features(given: Mapping[str, object]) -> None:
    """Raise SettingsError if the features cannot be combined."""
    if refused_combination(given) is not None:
        raise combination_error(given)
