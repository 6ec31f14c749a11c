"""Reports a missing optional dependency, with the command that installs it."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeAlias

from murmura.protocols.errors import DataError

_ErrorType: TypeAlias = Callable[[str], Exception]


@contextmanager
def needs_extra(extra: str, subject: str, error_type: _ErrorType = DataError) -> Iterator[None]:
    """Raise `error_type` if an import in the block fails.

    Args:
      subject: what needs the extra. It is empty if the caller puts a name before the message.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "a package").partition(".")[0]
        raise error_type(_missing(extra, subject, package)) from error
    except ImportError as error:
        problem = f"needs the extra `{extra}`, which fails to load: {str(error)[:200]!a}"
        raise error_type(f"{subject} {problem}".strip()) from error


def check_extras(extras: Mapping[str, str], subject: str, error_type: _ErrorType) -> None:
    """Like `needs_extra`, without importing anything. `extras` gives each package's extra."""
    if missing := [package for package in extras if importlib.util.find_spec(package) is None]:
        names = ",".join(sorted({extras[package] for package in missing}))
        raise error_type(_missing(names, subject, missing[0]))


def _missing(extra: str, subject: str, package: str) -> str:
    command = f"pip install 'murmura[{extra}]'"
    return f"{subject} needs {package}, which is not installed here: {command}".strip()
