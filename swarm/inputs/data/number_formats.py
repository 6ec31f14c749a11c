"""Show a spreadsheet's value as its common number formats do."""

from __future__ import annotations

import datetime as dt
import re
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any, Final

_LITERAL: Final = r'"[^"]*"|\\.|\[\$[^\]]*\]|[_*].|[-+()%$€£¥ ]'
_NUMBER: Final = re.compile(
    rf"(?P<before>(?:{_LITERAL})*+)(?P<whole>[#,]*[0,]*[0#])(?:\.(?P<fixed>0*)(?P<optional>#*))?"
    rf"(?P<after>(?:{_LITERAL})*+)"
)
_TIME: Final = re.compile(r"(?i)(?:\[\$[^\]]*\])?(hh?):mm(:ss)?(\\? AM/PM)?")
_COLOUR: Final = re.compile(r"\[[A-Za-z]{3,}\]")
_EXACT: Final = Context(prec=600, rounding=ROUND_HALF_UP)
"""Enough digits for any float and any format code, which has at most 255 characters."""


def formatted(value: Any, code: str) -> str | None:
    """Return None for the general format, a date, or a format that is not understood."""
    sections = _COLOUR.sub("", code[:255]).split(";")
    if isinstance(value, dt.time) and (time := _TIME.fullmatch(sections[0])):
        hours, seconds, noon = time.groups()
        hour = (value.hour % 12 or 12) if noon else value.hour
        text = f"{hour:0{len(hours)}}:{value:%M}" + (f":{value:%S}" if seconds else "")
        return text + ((" AM" if value.hour < 12 else " PM") if noon else "")
    if type(value) not in (int, float) or not abs(value) < 1e300:
        return None
    has_own_sign = value < 0 and len(sections) > 1
    if not (parts := _NUMBER.fullmatch(sections[has_own_sign])):
        return None
    number = Decimal(f"{abs(value):.15g}")
    if "%" in re.findall(_LITERAL, parts["before"] + parts["after"]):
        number *= 100
    sign = "-" if value < 0 and not has_own_sign else ""
    return (sign + _text(parts["before"]) + _digits(number, parts) + _text(parts["after"])).strip()


def _digits(number: Decimal, parts: re.Match[str]) -> str:
    fixed = len(parts["fixed"] or "")
    optional = len(parts["optional"] or "")
    rounded = number.quantize(Decimal(1).scaleb(-fixed - optional), context=_EXACT)
    whole, _, fraction = format(rounded, ",f" if "," in parts["whole"] else "f").partition(".")
    fraction = fraction[:fixed] + fraction[fixed:].rstrip("0")
    return whole.zfill(parts["whole"].count("0")) + (f".{fraction}" if fraction else "")


def _text(literals: str) -> str:
    def shown(literal: str) -> str:
        if literal.startswith("[$"):  # a currency and its locale
            return literal[2:-1].partition("-")[0]
        return {'"': literal[1:-1], "\\": literal[1:], "_": "", "*": ""}.get(literal[0], literal)

    return "".join(map(shown, re.findall(_LITERAL, literals)))
