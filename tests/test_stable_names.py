"""Released names and signatures keep working. Additions need no change here."""

import pkgutil

import pytest

from tests.stable_names import documented, is_compatible, recorded, signature_of, with_members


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


@pytest.mark.parametrize("name", ["murmura:RunSpec", "murmura.protocols.run:RunSpec"])
def test_a_new_method_of_a_public_class_is_not_recorded_unless_it_is_listed(name, monkeypatch):
    monkeypatch.setattr(pkgutil.resolve_name(name), "helper", print, raising=False)
    members = set(with_members(name))
    assert f"{name}.run_id" in members
    assert f"{name}.helper" not in members
