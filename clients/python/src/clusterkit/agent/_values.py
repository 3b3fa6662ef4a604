"""The state of an object as bytes: plain JSON, or a `Model` that Pydantic converts."""

import json
from functools import cache, partial
from typing import Any

VALUE_MAX_BYTES = 1 << 20

_to_ascii = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode
_to_unicode = json.JSONEncoder(allow_nan=False, separators=(",", ":"), ensure_ascii=False).encode


def encode(state: Any) -> bytes:
    encoded, unchecked = to_json(state), [state]
    for value in unchecked:
        if isinstance(value, dict):
            # JSON would turn the key 7 into "7", which the next block would not find.
            if wrong := [key for key in value if not isinstance(key, str)]:
                raise TypeError(f"state has the key {wrong[0]!r}, must have only keys of type str")
            unchecked += value.values()
        elif isinstance(value, list | tuple):
            unchecked += value
    return encoded


def to_json(state: Any) -> bytes:
    try:
        text = _to_ascii(state)
    except TypeError as error:
        raise TypeError(f"{error}: `agent.object(key, model=...)` takes dataclasses and Pydantic models") from None
    # Escapes triple the size of most scripts.
    return text.encode() if len(text) <= VALUE_MAX_BYTES else _to_unicode(state).encode(errors="backslashreplace")


class Model:
    """Converts the state of one block."""

    def __init__(self, kind: type) -> None:
        self.kind, self._adapter = kind, _adapter(kind)
        # The JSON that was loaded, and the same as this model writes it.
        self._stored: Any = None
        self._known: Any = None

    def parse(self, document: Any) -> Any:
        state = self._validate(document)
        self._stored, self._known = document, self._to_document(state)
        return state

    def dump(self, state: Any, *, is_written: bool, is_readonly: bool) -> Any:
        """Returns JSON. Defaults alone are no change, unless the object `is_written` anyway."""
        document = self._to_document(state)
        is_unchanged = self._known is not None and document == self._known and not is_written
        # A default such as `uuid4` must be stored, or the next block would see another one.
        if is_unchanged and (is_readonly or self._to_document(self._validate(self._stored)) == document):
            return self._stored
        # Neither kind of model checks an assignment, and a secret is written as stars.
        plain = partial(self._adapter.dump_python, warnings=False, round_trip=True)
        if plain(self._validate(document)) != plain(state):
            raise TypeError(f"the state would not be read back as the same {self.kind}: check the types of its values")
        return _with_unknown_fields(document, self._known, self._stored)

    def _validate(self, document: Any) -> Any:
        return self._adapter.validate_json(to_json(document))

    def _to_document(self, state: Any) -> Any:
        return self._adapter.dump_python(state, mode="json", by_alias=True, warnings=False, round_trip=True)


@cache
def _adapter(kind: type) -> Any:
    try:
        from pydantic import TypeAdapter
    except ImportError as error:
        raise ImportError("a model, also a dataclass, needs `pip install 'pydantic>=2'`") from error
    return TypeAdapter(kind)


def _with_unknown_fields(new: Any, known: Any, stored: Any) -> Any:
    """Keeps the fields that a newer build has stored. Those within a list are lost if the list changes."""
    if not all(isinstance(value, dict) for value in (new, known, stored)):
        return stored if isinstance(stored, list) and new == known else new
    unknown = {name: value for name, value in stored.items() if name not in known}
    return unknown | {name: _with_unknown_fields(new[name], known.get(name), stored.get(name)) for name in new}
