"""Makes mypy reject `.get("key")` on a TypedDict that lacks the key.

By itself, mypy gives such a call the type `object`, which passes in a condition or a formatted
string. Most keys of the status are optional, so a misspelled or removed one would go unnoticed.
"""

from collections.abc import Callable

from mypy.plugin import MethodContext, Plugin
from mypy.plugins.common import try_getting_str_literals
from mypy.plugins.default import typed_dict_get_callback
from mypy.types import Type, TypedDictType


class DeclaredKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _checked_get if fullname == "typing.Mapping.get" else None


def _checked_get(call: MethodContext) -> Type:
    if isinstance(call.type, TypedDictType) and call.args and call.args[0]:
        for key in try_getting_str_literals(call.args[0][0], call.arg_types[0][0]) or ():
            if key not in call.type.items:
                call.api.msg.typeddict_key_not_found(call.type, key, call.context)
    return typed_dict_get_callback(call)  # only one hook runs, so this one replaces mypy's own


def plugin(version: str) -> type[Plugin]:
    return DeclaredKeys
