"""Released names and signatures keep working. Additions need no change here."""

import pkgutil

import pytest

from tests.stable_names import documented, is_compatible, recorded, signature_of


def test_every_recorded_name_accepts_its_recorded_calls():
    broken = [
        f"{name} {old} is now {new}"
        for name, old in recorded().items()
        if not is_compatible(old, new := signature_of(pkgutil.resolve_name(name)))
    ]
    assert not broken


def test_every_documented_name_exists():
    names = list(documented())
    assert "murmura.swarm.mode:Mode" in names
    for name in names:
        pkgutil.resolve_name(name)


@pytest.mark.parametrize(
    "new", ["(a, b=, c=, *, k=)", "(a=, b=, k=)", "(a, b=, *, j=, k=, **more)"]
)
def test_additions_are_compatible(new):
    assert is_compatible("(a, b=, *, k=)", new)


@pytest.mark.parametrize(
    "new",
    [
        "(a, c=, b=, *, k=)",
        "(a, b, *, k=)",
        "(a, *, b=, k=)",
        "(a, b=)",
        "(a, b=, *, j, k=)",
        "async (a, b=, *, k=)",
        "",
    ],
)
def test_other_changes_are_not(new):
    assert not is_compatible("(a, b=, *, k=)", new)
